"""A member's request handling: batching, registration, status, corruption, request ids and clocks."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar

import msgspec
import pytest

from raftos.consensus.configuration import Remove
from raftos.consensus.memory import MemoryConsensus
from raftos.errors import (
    Conflict,
    Denied,
    Expired,
    Fault,
    InvalidInput,
    NoQuorum,
    NotEnabled,
    NotFound,
    NotReady,
    OutcomeUnknown,
    Unauthorized,
)
from raftos.levels import LEVEL, MIN_LEVEL
from raftos.member.health.reports import Verdict, compare_states, decode_report, encode_report, encode_verdict
from raftos.member.member import Member
from raftos.member.requests.batcher import CallBatcher
from raftos.member.requests.proposer import Outcome
from raftos.rpc.base import HOLDER, MEMBER, UNAUTHENTICATED
from raftos.state.command import (
    Rejected,
    encode_entry,
    encode_request,
    encode_result,
    new_request_id,
)
from raftos.state.dedup import REJECT_AFTER_MS
from raftos.state.domains import cluster, kv, members
from tests.unit.api.harness import Api, run


def soon() -> float:
    return time.monotonic() + 5


def test_concurrent_writes_become_two_proposals(tmp_path: Path) -> None:
    """The first write is proposed immediately, and the other 63 together."""

    async def scenario(api: Api) -> None:
        member = api.member
        api.consensus.cluster.delay_s = 0.01
        deadline = soon()  # Share one deadline, because distant deadlines are batched separately.

        async def put(number: int) -> Outcome:
            command = kv.Put(f"k{number}", b"v")
            [outcome] = await member.submit(MEMBER, [(None, command)], deadline)
            return outcome

        outcomes = await asyncio.gather(*map(put, range(64)))
        assert all(isinstance(outcome, bytes) for outcome in outcomes)
        assert api.consensus.proposals == 2

    run(tmp_path, scenario)


def test_concurrent_reads_share_one_barrier(tmp_path: Path) -> None:
    """Each reader still gets its own result or error."""

    async def scenario(api: Api) -> None:
        member = api.member
        await member.submit(MEMBER, [(None, kv.Put("a", b"1"))], soon())
        deadline = soon()
        one, missing, page, stale = await asyncio.gather(
            member.query(MEMBER, [kv.Get("a")], "linearizable", deadline),
            member.query(MEMBER, [kv.Get("b")], "linearizable", deadline),
            member.query(MEMBER, [kv.List(), kv.Get("a")], "linearizable", deadline),
            member.query(MEMBER, [kv.Get("a")], "stale", deadline),
        )
        assert one == stale == [kv.Item("a", 1, 1, b"1")]
        assert isinstance(missing[0], NotFound)
        assert page == [kv.Page([kv.Item("a", 1, 1, b"1")], None, 1), kv.Item("a", 1, 1, b"1")]
        assert api.consensus.barriers == 1

    run(tmp_path, scenario)


def test_calls_with_distant_deadlines_are_batched_separately(tmp_path: Path) -> None:
    seen: list[tuple[list[int], float]] = []

    async def answer(items: list[int], deadline: float) -> list[int]:
        seen.append((items, deadline))
        return items

    async def scenario() -> None:
        batcher = CallBatcher(answer)
        results = await asyncio.gather(
            batcher.call([1], 10.0), batcher.call([2, 3], 10.001), batcher.call([4], 20.0)
        )
        assert list(results) == [[1], [2, 3], [4]]

    asyncio.run(scenario())
    assert sorted(seen) == [([1, 2, 3], 10.0), ([4], 20.0)]


def test_each_caller_gets_its_own_exception_object(tmp_path: Path) -> None:
    """A shared exception object would mix up the callers' tracebacks."""

    async def scenario(api: Api) -> None:
        api.cluster.outcome_unknown = True
        calls = [api.member.submit(MEMBER, [(None, kv.Put("a", b""))], soon()) for _ in range(3)]
        errors = [error for [error] in await asyncio.gather(*calls)]
        assert [type(error) for error in errors] == [OutcomeUnknown] * 3
        assert len({id(error) for error in errors}) == 3

    run(tmp_path, scenario)


def test_bug_is_a_fault_for_every_caller() -> None:
    """Cancelling the callers instead would look like their own cancellation."""

    async def answer(_items: list[int], _deadline: float) -> list[int]:
        raise KeyError("a bug")

    async def scenario() -> None:
        batcher = CallBatcher(answer)
        calls = [batcher.call([number], 10.0) for number in range(2)]
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert [type(error) for error in errors] == [Fault] * 2
        assert "KeyError" in str(errors[0])

    asyncio.run(scenario())


def test_cancelled_caller_does_not_affect_the_others(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        api.cluster.delay_s = 0.02
        calls = [
            asyncio.ensure_future(api.member.submit(MEMBER, [(None, kv.Put(key, b""))], soon()))
            for key in "ab"
        ]
        await asyncio.sleep(0.01)
        calls[0].cancel()
        [outcome] = await calls[1]
        assert isinstance(outcome, bytes)

    run(tmp_path, scenario)


def test_register_writes_only_when_something_changed(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        await api.member.register()
        await api.member.register()
        assert api.machine.revision == 1
        api.member.version = "2"
        await api.member.register()
        assert api.machine.revision == 2
        [known] = await api.member.query(MEMBER, [members.Get(id="id-n1")], "linearizable", soon())
        assert isinstance(known, members.Member)
        assert known.name == "n1"
        assert known.version == "2"
        assert known.state == "alive"

    run(tmp_path, scenario)


def test_register_fails_if_the_name_is_taken(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        other = members.Register("other", "n1", "", "", "", LEVEL)
        await api.member.submit(MEMBER, [(None, other)], soon())
        with pytest.raises(Conflict):
            await api.member.register()

    run(tmp_path, scenario, young=True)


def test_member_marked_down_is_shown_alive_while_it_responds(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        for member in api.members.values():
            await member.register()
        mark = members.Mark("id-n3", state="down", expect_state="alive")
        await api.member.submit(MEMBER, [(None, mark)], soon())
        assert [node.state for node in (await api.member.status()).nodes] == ["alive"] * 3
        api.cluster.cut("id-n3")
        assert [node.state for node in (await api.member.status()).nodes] == ["alive", "alive", "down"]

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_status_works_without_a_quorum(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        api.cluster.cut("id-n1")
        status = await api.member.status()
        assert status.leader is None
        assert [node.state for node in status.nodes] == ["alive", "unreachable", "unreachable"]
        with pytest.raises(NoQuorum):
            api.member.roster.leader()

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


@pytest.mark.slow
@pytest.mark.parametrize("body", [b"", b"gossip", b"reports", b"beacons", b"beacons \xc1"])
def test_unknown_or_malformed_peer_request_is_rejected(tmp_path: Path, body: bytes) -> None:

    async def scenario(api: Api) -> None:
        with pytest.raises(InvalidInput, match="this version"):
            await api.consensus.ask("id-n2", body, 1)
        assert [node.state for node in (await api.member.status()).nodes] == ["alive"] * 3

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_stale_read_age_grows_during_a_partition(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        assert api.member.reads.age_ms() == 0
        api.cluster.cut("id-n1")
        await asyncio.sleep(0.05)
        assert 40 <= api.member.reads.age_ms() < 5_000
        api.cluster.heal("id-n1")
        assert api.member.reads.age_ms() == 0

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_partitioned_member_raises_no_quorum_itself(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        assert not api.member.alarms()
        api.cluster.cut("id-n1")
        assert [alarm.alarm for alarm in api.member.alarms()] == ["NO_QUORUM"]

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_removed_member_raises_no_lagging_alarm(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        await api.member.monitor.receive()
        api.member.monitor.lag_tracker.lagging["id-n3"] = 1_000_000
        for member in api.members.values():
            assert [alarm.alarm for alarm in (await member.status()).alarms] == ["LAGGING"]
        assert [alarm.alarm for alarm in api.member.alarms()] == ["LAGGING"]
        await api.consensus.change(Remove("id-n3"), soon())
        assert not api.member.alarms()
        for name in ("n1", "n2"):
            assert not (await api.members[name].status()).alarms

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


# Diverged state.


def diverge(api: Api, name: str) -> None:
    """Apply a different entry on one member than the others have at the same index."""
    api.cluster.cut(f"id-{name}")
    now_ms = api.consensus.cluster_time_ms()
    api.cluster.commit([encode_request(new_request_id(now_ms), kv.Put("a", b"right"))], now_ms)
    machine = api.machines[name]
    wrong = encode_entry(now_ms, [encode_request(new_request_id(now_ms), kv.Put("a", b"wrong"))])
    machine.apply([(machine.applied_index + 1, wrong)])
    api.cluster.heal(f"id-{name}")


async def refusals(member: Member) -> list[str]:
    """Assert that a member rejects a write, reads and a watch with NotReady; return the messages."""
    outcomes = [
        *await member.submit(MEMBER, [(None, kv.Put("b", b""))], soon()),
        *await member.query(MEMBER, [kv.Get("a")], "linearizable", soon()),
        *await member.query(MEMBER, [kv.Get("a")], "stale", soon()),
        *await asyncio.gather(member.reads.past_events(0, 1_000), return_exceptions=True),
    ]
    assert [type(each) for each in outcomes] == [NotReady] * 4
    return [str(each) for each in outcomes]


def test_diverged_member_is_detected_and_stops_serving(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        diverge(api, "n3")
        wrong = api.members["n3"]
        await api.member.monitor.receive()
        assert "raftos dev rejoin" in (wrong.lost or "")
        assert wrong.not_ready() == wrong.lost
        assert set(await refusals(wrong)) == {wrong.lost}
        for member in api.members.values():
            status = await member.status()
            assert [(each.alarm, each.node) for each in status.alarms] == [("CORRUPT", "n3")]
        assert api.member.not_ready() is None

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_diverged_leader_detects_itself_and_steps_down(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        diverge(api, "n1")
        api.cluster.elect("id-n1")
        await api.member.monitor.receive()
        assert api.member.lost is not None
        assert api.cluster.leader_id != "id-n1"
        await refusals(api.member)

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_two_differing_members_are_suspect_and_keep_serving(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        diverge(api, "n2")
        await api.member.monitor.receive()
        for member in api.members.values():
            assert member.lost is None
            [alarm] = (await member.status()).alarms
            assert alarm.alarm == "CORRUPT"
            assert "n1 and n2" in alarm.message

    run(tmp_path, scenario, names=["n1", "n2"])


@pytest.mark.parametrize("asked", ["id-n1", "id-n2"])
def test_verdict_is_ignored_unless_verified_and_from_the_leader(tmp_path: Path, asked: str) -> None:

    async def scenario(api: Api) -> None:
        stamp = api.machine.state_hash
        sender = api.members[asked.removeprefix("id-")].consensus
        claims = [Verdict(0, stamp), Verdict(7, b"x" * 16)] if asked == "id-n1" else [Verdict(0, b"x" * 16)]
        for claim in claims:
            await sender.ask("id-n3", b"verdict " + encode_verdict(claim), 1)
        assert api.members["n3"].lost is None

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_members_at_different_indexes_are_compared_at_a_common_one(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        diverge(api, "n3")
        for number in range(70):
            await api.member.submit(MEMBER, [(None, kv.Put(f"k{number}", b""))], soon())
        api.cluster.cut("id-n3")
        await api.member.submit(MEMBER, [(None, kv.Put("more", b""))], soon())
        reports = {name: member.report() for name, member in api.members.items()}
        assert len({report.applied_index for report in reports.values()}) == 2
        assert set(compare_states(reports, ("n1", "n2", "n3")).wrong) == {"n3"}

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


# Stale cluster time, after the log has been idle.

BEHIND_MS = REJECT_AFTER_MS + 60_000


def test_member_with_stale_cluster_time_can_register(tmp_path: Path) -> None:
    """Its first request id has expired, and applying the rejected entry updates its clock."""

    async def scenario(api: Api) -> None:
        member = api.members["n2"]
        assert isinstance(member.consensus, MemoryConsensus)
        member.consensus.behind_ms = BEHIND_MS
        await member.register()
        [known] = await member.query(MEMBER, [members.Get(id="id-n2")], "linearizable", soon())
        assert isinstance(known, members.Member)
        assert known.level == LEVEL

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


@pytest.mark.parametrize(
    ("behind_ms", "delay_s", "taken"),
    [
        (REJECT_AFTER_MS + 60_000, 0.0, True),
        (REJECT_AFTER_MS + 60_000, 0.4, True),
        (REJECT_AFTER_MS - 60_000, 0.0, True),
        (REJECT_AFTER_MS - 200, 0.4, False),
    ],
)
def test_id_that_expired_in_flight_is_not_replaced(
    tmp_path: Path, behind_ms: int, delay_s: float, taken: bool
) -> None:
    """Such an id was valid when sent, so the command may already have been applied."""

    async def scenario(api: Api) -> None:
        api.consensus.behind_ms, api.cluster.delay_s = behind_ms, delay_s
        [outcome] = await api.member.submit(MEMBER, [(None, kv.Put("a", b""))], soon())
        assert isinstance(outcome, bytes if taken else Expired)

    run(tmp_path, scenario)


def test_expired_id_is_renewed_when_the_response_precedes_the_entry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader responds before this member applies the entry that updates its clock."""

    async def scenario(api: Api) -> None:
        propose, barrier = api.consensus.propose, api.consensus.read_barrier
        api.consensus.behind_ms = BEHIND_MS

        async def refused(_requests: Sequence[bytes], _deadline: float) -> list[bytes]:
            monkeypatch.setattr(api.consensus, "propose", propose)
            return [encode_result(Rejected("expired", "too late"))]

        async def applied(deadline: float) -> int:
            api.consensus.behind_ms = 0
            return await barrier(deadline)

        monkeypatch.setattr(api.consensus, "propose", refused)
        monkeypatch.setattr(api.consensus, "read_barrier", applied)
        [outcome] = await api.member.submit(MEMBER, [(None, kv.Put("a", b""))], soon())
        assert isinstance(outcome, bytes)

    run(tmp_path, scenario)


# Authorization.


def test_unauthenticated_requests_and_internal_commands_are_rejected(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        writes = [(None, kv.Put("a", b"")), (None, members.Forget("x")), (None, kv.Put("b", b""))]
        outcomes = await api.member.submit(HOLDER, writes, soon())
        assert [type(outcome) for outcome in outcomes] == [bytes, Denied, bytes]
        outcomes = await api.member.submit(UNAUTHENTICATED, writes, soon())
        assert [type(outcome) for outcome in outcomes] == [Unauthorized] * 3
        [answer] = await api.member.query(UNAUTHENTICATED, [kv.Get("a")], "stale", soon())
        assert isinstance(answer, Unauthorized)

    run(tmp_path, scenario)


# Feature levels.


def test_first_registration_enables_the_latest_level(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        assert "being created" in (api.member.not_ready() or "")
        for _ in range(2):
            await api.member.register()
        assert api.member.not_ready() is None
        assert api.machine.level == LEVEL
        assert api.machine.revision == 1

    run(tmp_path, scenario, names=["n1", "n2", "n3"], young=True)


def test_member_below_the_floor_only_registers_and_reports(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        member = api.member
        await member.submit_own(members.Register("id-n1", "n1", "", "", "0.10.0", MIN_LEVEL - 1), soon())
        await member.register()
        assert member.not_ready()
        assert member.report().level == LEVEL
        [written] = await member.submit(MEMBER, [(None, kv.Put("a", b""))], soon())
        assert isinstance(written, NotReady)
        for consistency in ("linearizable", "stale"):
            with pytest.raises(NotReady):
                await member.query_one(MEMBER, kv.List(), soon(), consistency)
        with pytest.raises(NotReady):
            member.read_now(lambda _: None)
        await member.submit_own(cluster.Enable(MIN_LEVEL, ("id-n1",)), soon())
        assert member.not_ready() is None
        await member.submit_own(kv.Put("a", b""), soon())

    run(tmp_path, scenario, young=True)


def test_command_above_the_enabled_level_is_rejected(tmp_path: Path) -> None:
    """The error names the members that need an upgrade."""

    class Later(kv.Put, frozen=True, tag="kv.later"):
        since: ClassVar[int] = LEVEL

    async def scenario(api: Api) -> None:
        writes = [(None, kv.Put("a", b"")), (None, Later("a", b""))]
        old = members.Register("id-n2", "n2", "", "", "0.1", MIN_LEVEL)
        await api.member.submit(MEMBER, [(None, old)], soon())
        done, refused = await api.member.submit(MEMBER, writes, soon())
        assert isinstance(done, bytes)
        assert isinstance(refused, NotEnabled)
        assert "upgrade n2" in refused.message

    run(tmp_path, scenario, young=True)


# Clocks.


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ahead_ms", "delay_s"), [(0, 0.0), (0, 0.2), (5_000, 0.0), (5_000, 0.2), (-5_000, 0.2)]
)
def test_network_latency_is_not_mistaken_for_clock_skew(
    tmp_path: Path, ahead_ms: int, delay_s: float
) -> None:
    """The offset is known only to within half of the round-trip time."""

    async def scenario(api: Api) -> None:
        peer = api.members["n2"].consensus
        assert isinstance(peer, MemoryConsensus)
        answer = peer.handler
        assert answer is not None

        async def late(asker: str, body: bytes) -> bytes:
            await asyncio.sleep(delay_s)
            report = decode_report(await answer(asker, body))
            assert report.wall_ms is not None
            return encode_report(msgspec.structs.replace(report, wall_ms=report.wall_ms + ahead_ms))

        peer.handler = late
        reading = (await api.member.monitor.readings())["id-n2"]
        assert abs(reading.ahead_ms - ahead_ms) <= reading.doubt_ms + 1
        assert reading.doubt_ms >= delay_s * 500
        raised = {alarm.alarm for alarm in (await api.member.status()).alarms}
        assert raised == ({"CLOCK_SKEW"} if ahead_ms else set())

    run(tmp_path, scenario, names=["n1", "n2"])
