"""Joining, promoting and removing members of an in-memory cluster."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftos.consensus import configuration
from raftos.consensus.base import Status
from raftos.consensus.configuration import Standing
from raftos.errors import (
    Busy,
    Conflict,
    InvalidInput,
    LimitReached,
    NoQuorum,
    NotFound,
    NotReady,
    RaftosError,
    Unreachable,
)
from raftos.member.handlers import membership
from raftos.member.handlers.membership import MembershipService
from raftos.rpc.base import Identity
from raftos.rpc.cluster import Changed, Join, Promote, Remove, ShowMembers
from raftos.state.domains import members
from raftos.state.machine import Machine
from tests.unit.api.harness import Api, run
from tests.unit.enabling import enabled

THREE = ["n1", "n2", "n3"]
ME = Identity("ada")
SHOW = ShowMembers()
N4 = Join("id-n4", "n4", "127.0.0.1:4104", "http://127.0.0.1:4004")


def soon() -> float:
    return time.monotonic() + 2


async def registered(api: Api) -> MembershipService:
    """Register all members, and return the first member's membership service."""
    for member in api.members.values():
        await member.register()
    return MembershipService(api.member)


def roles(view: Any) -> dict[str, str]:
    return {item.name: item.role for item in view.items}


def test_join_adds_the_member_and_returns_all_addresses(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        service = await registered(api)
        view = await service.join(N4, ME, soon())
        assert view.cluster == "test"
        assert view.cluster_id == "c"
        assert roles(view) == {"n1": "voter", "n2": "voter", "n3": "voter", "n4": "learner"}
        assert {item.state for item in view.items} == {"alive", "joining"}
        assert {item.peer_address for item in view.items} == {"127.0.0.1:1", "127.0.0.1:4104"}
        peer = api.cluster.configuration.peer("id-n4")
        assert peer is not None
        assert peer.address == "127.0.0.1:4104"
        assert peer.standing == Standing.JOINING

    run(tmp_path, scenario, names=THREE)


def test_join_is_idempotent(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        service = await registered(api)
        first = await service.join(N4, ME, soon())
        revision, configuration = api.machine.revision, api.cluster.configuration
        assert await service.join(N4, ME, soon()) == first
        assert api.machine.revision == revision
        assert api.cluster.configuration == configuration

    run(tmp_path, scenario, names=THREE)


def test_interrupted_join_is_completed_by_a_retry(tmp_path: Path) -> None:
    """After the first step the name is registered, but the member is not in the configuration."""

    async def scenario(api: Api) -> None:
        service = await registered(api)
        api.cluster.changing = True
        with pytest.raises(Busy):
            await service.join(N4, ME, time.monotonic() + 0.1)
        assert roles(await service.show(SHOW, ME, soon()))["n4"] == "none"
        [node] = [node for node in (await api.member.status()).nodes if node.name == "n4"]
        assert node.role == "none"
        assert node.state == "joining"
        api.cluster.changing = False
        assert roles(await service.join(N4, ME, soon()))["n4"] == "learner"

    run(tmp_path, scenario, names=THREE)


def test_change_waits_for_the_one_in_progress(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        service = await registered(api)
        api.cluster.changing = True
        joining = asyncio.ensure_future(service.join(N4, ME, soon()))
        await asyncio.sleep(0.12)
        assert not joining.done()
        api.cluster.changing = False
        assert roles(await joining)["n4"] == "learner"

    run(tmp_path, scenario, names=THREE)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("newcomer", "sentence"),
    [
        (Join("id-n4", "n4", "10.0.0.1:4104", "http://127.0.0.1:1"), "loopback"),
        (Join("id-n4", "n4", "nowhere", "http://127.0.0.1:1"), "host:port"),
        (Join("id-n4", "n4", "127.0.0.1:\u00b2", "http://127.0.0.1:1"), "host:port"),
        (Join("id-n4", "", "127.0.0.1:1", "http://127.0.0.1:1"), "name"),
        (Join("", "n4", "127.0.0.1:1", "http://127.0.0.1:1"), "id"),
        (Join("n" * 65, "n4", "127.0.0.1:1", "http://127.0.0.1:1"), "1 to 64 visible"),
        (Join("id-n4", "n4", "127.0.0.1:0", "http://127.0.0.1:1"), "port from 1"),
    ],
)
def test_join_with_an_invalid_id_name_or_address_writes_nothing(
    tmp_path: Path, newcomer: Join, sentence: str
) -> None:

    async def scenario(api: Api) -> None:
        with pytest.raises(InvalidInput, match=sentence):
            await MembershipService(api.member).join(newcomer, ME, soon())
        assert api.machine.revision == 0

    run(tmp_path, scenario)


def test_duplicate_name_is_rejected_before_the_configuration_changes(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        service = await registered(api)
        with pytest.raises(Conflict, match="n2"):
            await service.join(Join("id-n4", "n2", "127.0.0.1:1", ""), ME, soon())
        assert api.cluster.configuration.peer("id-n4") is None

    run(tmp_path, scenario, names=THREE)


def test_full_cluster_rejects_a_join_without_reserving_the_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An existing member can still repeat its join."""
    monkeypatch.setattr(membership, "MAX_PEERS", 4)

    async def scenario(api: Api) -> None:
        service = await registered(api)
        await service.join(N4, ME, soon())
        revision = api.machine.revision
        with pytest.raises(LimitReached, match="4 members already"):
            await service.join(Join("id-n5", "n5", "127.0.0.1:4105", ""), ME, soon())
        assert api.machine.revision == revision
        assert "n5" not in roles(await service.show(SHOW, ME, soon()))
        assert roles(await service.join(N4, ME, soon()))["n4"] == "learner"

    run(tmp_path, scenario, names=THREE)


def test_joined_member_votes_once_it_has_caught_up(tmp_path: Path) -> None:
    """A learner stays a learner until it is promoted."""

    async def scenario(api: Api) -> None:
        service = await registered(api)
        await service.join(N4, ME, soon())
        await service.join(Join("id-n5", "n5", "127.0.0.1:5", "", role="learner"), ME, soon())
        machines = [enabled(Machine(tmp_path / name)) for name in ("n4", "n5")]
        ports = [
            api.cluster.join(f"id-{name}", each) for name, each in zip(("n4", "n5"), machines, strict=True)
        ]
        assert [each.state_hash for each in machines] == [api.machine.state_hash] * 2
        assert [port.role for port in ports] == ["follower", "learner"]
        [node] = [node for node in (await api.member.status()).nodes if node.name == "n5"]
        assert node.role == "learner"
        assert node.state == "joining"
        assert await service.promote(Promote("n5"), ME, soon()) == Changed(
            "id-n5", "n5", "voter", changed=True
        )
        assert await service.promote(Promote("id-n5"), ME, soon()) == Changed(
            "id-n5", "n5", "voter", changed=False
        )
        for machine in machines:
            machine.close()

    run(tmp_path, scenario, names=THREE)


def test_removal_is_idempotent_and_frees_the_name_but_not_the_id(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        service = await registered(api)
        assert await service.remove(Remove("n3"), ME, soon()) == Changed("id-n3", "n3", "none", changed=True)
        for again in ("n3", "id-n3"):
            assert await service.remove(Remove(again), ME, soon()) == Changed(
                "id-n3", "n3", "none", changed=False
            )
        assert roles(await service.show(SHOW, ME, soon())) == {"n1": "voter", "n2": "voter"}
        assert [node.name for node in (await api.member.status()).nodes] == ["n1", "n2"]
        await service.join(Join("id-new", "n3", "127.0.0.1:3", ""), ME, soon())
        with pytest.raises(Conflict, match="removed"):
            await service.join(Join("id-n3", "n9", "127.0.0.1:3", ""), ME, soon())

    run(tmp_path, scenario, names=THREE)


def test_name_left_by_an_interrupted_removal_can_be_reused(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        service = await registered(api)
        await api.consensus.change(configuration.Remove("id-n3"), soon())
        [node] = [node for node in (await api.member.status()).nodes if node.name == "n3"]
        assert node.role == "none"
        assert node.state == "removed"
        await service.join(Join("id-new", "n3", "127.0.0.1:3", ""), ME, soon())
        assert roles(await service.show(SHOW, ME, soon())) == {
            "n1": "voter",
            "n2": "voter",
            "n3": "learner",
        }

    run(tmp_path, scenario, names=THREE)


def test_leader_transfers_leadership_before_it_is_removed(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        service = MembershipService(api.members["n2"])
        await registered(api)
        assert api.cluster.leader_id == "id-n1"
        assert (await service.remove(Remove("n1"), ME, soon())).changed
        assert api.cluster.leader_id == "id-n2"
        assert api.cluster.configuration.voters == ("id-n2", "id-n3")

    run(tmp_path, scenario, names=THREE)


def test_last_voter_cannot_be_removed(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        service = await registered(api)
        with pytest.raises(Conflict, match="last voter"):
            await service.remove(Remove("n1"), ME, soon())
        assert api.cluster.leader_id == "id-n1"

    run(tmp_path, scenario)


def test_removal_that_loses_the_quorum_is_rejected(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        service = await registered(api)
        api.cluster.cut("id-n3")
        with pytest.raises(Conflict, match="majority"):
            await service.remove(Remove("n2", force=True), ME, soon())
        assert (await service.remove(Remove("n3"), ME, soon())).changed

    run(tmp_path, scenario, names=THREE)


def test_removal_that_loses_fault_tolerance_needs_force(tmp_path: Path) -> None:
    """The unresponsive member itself can be removed without force."""

    async def scenario(api: Api) -> None:
        service = await registered(api)
        api.cluster.cut("id-n5")
        with pytest.raises(Conflict, match="n5 cannot be reached"):
            await service.remove(Remove("n4"), ME, soon())
        assert (await service.remove(Remove("n4", force=True), ME, soon())).changed
        assert (await service.remove(Remove("n5"), ME, soon())).changed

    run(tmp_path, scenario, names=["n1", "n2", "n3", "n4", "n5"])


def test_half_joined_and_unregistered_members_are_handled(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        member, service = api.member, MembershipService(api.member)
        lost = members.Announce("id-x", "x", "", "127.0.0.1:9")
        await member.submit_own(lost, soon())
        view = await service.show(SHOW, ME, soon())
        assert [(item.name, item.role, item.state) for item in view.items] == [
            ("n1", "voter", None), ("n2", "voter", None), ("n3", "voter", None), ("x", "none", "joining"),
        ]  # fmt: skip
        assert (await service.remove(Remove("x"), ME, soon())).changed
        assert not (await service.remove(Remove("x"), ME, soon())).changed
        with pytest.raises(Conflict, match="has to join"):
            await service.promote(Promote("x"), ME, soon())
        with pytest.raises(NotFound):
            await service.remove(Remove("nobody"), ME, soon())

    run(tmp_path, scenario, names=THREE)


def test_membership_requests_fail_without_a_quorum(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        service = await registered(api)
        api.cluster.cut("id-n1")
        for asked in (
            service.join(N4, ME, soon()),
            service.remove(Remove("n2"), ME, soon()),
            service.show(SHOW, ME, soon()),
        ):
            with pytest.raises(NoQuorum):
                await asked

    run(tmp_path, scenario, names=THREE)


def unreadable(api: Api, monkeypatch: pytest.MonkeyPatch, kinds: tuple[type, ...]) -> None:
    """Make queries of these types fail with a disk error on the first member."""
    for reader in (api.member.reads._loop_reader, api.member.reads._thread_reader):
        original = reader.query

        def query(asked: Any, original: Any = original) -> Any:
            if isinstance(asked, kinds):
                raise NotReady("this member cannot read its state: disk I/O error; try another member")
            return original(asked)

        monkeypatch.setattr(reader, "query", query)


def test_unreadable_state_fails_membership_requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The member must not return a partial list, or report a member as unknown."""

    async def scenario(api: Api) -> None:
        service = await registered(api)
        revision, configuration = api.machine.revision, api.cluster.configuration
        unreadable(api, monkeypatch, (members.List, members.Get, members.ListRemoved))
        asked = (
            service.show(SHOW, ME, soon()), service.join(N4, ME, soon()),
            service.promote(Promote("n2"), ME, soon()), service.remove(Remove("n3"), ME, soon()),
            api.member.roster.transfer("n2", soon()), api.member.register(),
        )  # fmt: skip
        for each in asked:
            with pytest.raises(NotReady, match="try another member"):
                await each
        assert api.machine.revision == revision
        assert api.cluster.configuration == configuration
        assert len((await api.member.status()).nodes) == 3

    run(tmp_path, scenario, names=THREE)


def test_remove_fails_if_the_removed_list_is_unreadable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:

    async def scenario(api: Api) -> None:
        service = await registered(api)
        unreadable(api, monkeypatch, (members.ListRemoved,))
        with pytest.raises(NotReady):
            await service.remove(Remove("gone"), ME, soon())

    run(tmp_path, scenario, names=THREE)


def test_removal_survives_learning_of_the_new_leader_late(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The member repeats the transfer, and the former leader rejects it."""

    async def scenario(api: Api) -> None:
        await registered(api)
        member = api.members["n2"]
        status, transfer = member.consensus.status, member.consensus.transfer
        refused: list[str] = []

        async def asked(target: str | None, deadline: float) -> str:
            if api.cluster.leader_id == "id-n1":
                return await transfer(target, deadline)
            refused.append("id-n1")
            raise Unreachable("this member is not the leader; try again")

        def late() -> Status:
            return status() if refused else msgspec.structs.replace(status(), leader_id="id-n1")

        monkeypatch.setattr(member.consensus, "transfer", asked)
        monkeypatch.setattr(member.consensus, "status", late)
        assert (await MembershipService(member).remove(Remove("n1"), ME, soon())).changed
        assert refused

    run(tmp_path, scenario, names=THREE)


def test_timed_out_leadership_transfer_is_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:

    async def scenario(api: Api) -> None:
        service, transfer = await registered(api), api.consensus.transfer
        errors = [Busy("id-n2 did not take over in time; the leader is unchanged")]

        async def asked(target: str | None, deadline: float) -> str:
            if errors:
                raise errors.pop()
            return await transfer(target, deadline)

        monkeypatch.setattr(api.consensus, "transfer", asked)
        assert (await service.remove(Remove("n1"), ME, soon())).changed
        assert not errors

    run(tmp_path, scenario, names=THREE)


def test_leader_is_not_removed_if_the_transfer_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error uses member names instead of ids, and retries stop at the deadline."""

    async def scenario(api: Api) -> None:
        service = await registered(api)
        errors: list[RaftosError] = [Unreachable("nobody answers"), Busy("id-n2 did not take over in time")]

        async def asked(_target: str | None, _deadline: float) -> str:
            raise errors[-1]

        monkeypatch.setattr(api.consensus, "transfer", asked)
        with pytest.raises(Conflict, match=r"^n2 did not take over"):
            await service.remove(Remove("n1"), ME, time.monotonic() + 0.2)
        errors.pop()
        with pytest.raises(Unreachable):
            await service.remove(Remove("n1"), ME, time.monotonic() + 0.2)
        assert api.cluster.leader_id == "id-n1"

    run(tmp_path, scenario, names=THREE)
