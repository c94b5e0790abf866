"""Beacons among three members: replication, expiry, conflicts and limits."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from raftos.consensus.memory import MemoryCluster
from raftos.errors import InvalidInput, LimitReached, TooLarge, Unreachable
from raftos.member.handlers import beacons
from raftos.member.handlers.beacons import Beacons
from raftos.rpc.beacons import Beacon
from raftos.state.machine import Machine
from tests.waiting import until

NAMES = ("m1", "m2", "m3")
MINUTE_MS = 60_000


class World:
    """The beacon stores of three members, sharing a fake clock."""

    def __init__(self, directory: Path) -> None:
        self.now_s = 1_000.0
        self.cluster = MemoryCluster()
        self.machines = [Machine(directory / name) for name in NAMES]
        for name, machine in zip(NAMES, self.machines, strict=True):
            self.cluster.join(name, machine)
        self.messages = 0
        self.m1, self.m2, self.m3 = map(self.start, NAMES)

    def start(self, name: str) -> Beacons:
        """Start or restart a member with an empty beacon store."""
        consensus = self.cluster.members[name]
        made = Beacons(name, consensus, now=lambda: self.now_s)

        async def answer(peer_id: str, body: bytes) -> bytes:
            self.messages += 1
            kind, _, content = body.partition(b" ")
            assert kind == beacons.ASK
            return await made.receive(peer_id, content)

        consensus.on_ask(answer)
        return made

    @property
    def members(self) -> list[Beacons]:
        return [self.m1, self.m2, self.m3]

    async def beat(self) -> None:
        for member in self.members:
            await member.beat()

    def states(self, topic: str = "t") -> list[dict[str, str]]:
        """Return each member's view of a topic, as name -> state."""
        return [{one.name: one.state for one in member.listed(topic)} for member in self.members]

    def close(self) -> None:
        for member in self.members:
            member.close()
        for machine in self.machines:
            machine.close()


def run(directory: Path, scenario: Callable[[World], Awaitable[None]]) -> None:
    async def main() -> None:
        world = World(directory)
        try:
            await scenario(world)
        finally:
            world.close()

    asyncio.run(main())


def test_beacons_replicate_to_all_members(tmp_path: Path) -> None:

    async def scenario(world: World) -> None:
        world.m1.announce("t", "bob", "typing", 5_000)
        world.m2.announce("t", "ada", "", 10_000)
        world.m3.announce("other", "ada", "away", 5_000)
        assert world.m1.listed("t") == [Beacon("t", "bob", "typing", "m1", 0, 5_000)]
        await until(lambda: world.states() == [{"ada": "", "bob": "typing"}] * 3, limit_s=5)
        assert [one.name for one in world.m3.listed("t")] == ["ada", "bob"]
        assert world.m3.listed("t")[0] == Beacon("t", "ada", "", "m2", 0, 10_000)
        await until(lambda: world.states("other") == [{"ada": "away"}] * 3, limit_s=5)
        assert world.states("nothing") == [{}] * 3

    run(tmp_path, scenario)


def test_announcements_are_batched_into_one_message_per_peer(tmp_path: Path) -> None:

    async def scenario(world: World) -> None:
        for number in range(100):
            world.m1.announce("t", f"n{number}", "", 5_000)
        await until(lambda: all(len(listed) == 100 for listed in world.states()), limit_s=5)
        assert world.messages == 2

    run(tmp_path, scenario)


def test_large_batches_are_split_into_several_messages(tmp_path: Path) -> None:

    async def scenario(world: World) -> None:
        for number in range(2 * beacons.MAX_PER_MESSAGE + 1):
            world.m1.announce("t", f"n{number}", "", 5_000)
        await until(lambda: world.states()[1:] == world.states()[:1] * 2, limit_s=5)
        assert world.messages == 2 * 3

    run(tmp_path, scenario)


def test_beacon_expires_at_the_same_age_on_all_members(tmp_path: Path) -> None:

    async def scenario(world: World) -> None:
        world.m1.announce("t", "ada", "here", 5_000)
        world.now_s += 1
        await world.beat()
        world.now_s += 3.999
        assert [member.listed("t")[0].age_ms for member in world.members] == [4_999] * 3
        world.m2.announce("t", "ada", "here", 5_000)
        await world.beat()
        world.now_s += 4.999
        assert world.states() == [{"ada": "here"}] * 3
        world.now_s += 0.002
        assert world.states() == [{}] * 3

    run(tmp_path, scenario)


def test_expired_beacon_is_deleted_after_a_minute(tmp_path: Path) -> None:
    """It is retained until then, so that an older beacon of the same name cannot reappear."""

    async def scenario(world: World) -> None:
        world.m1.announce("t", "ada", "", 1)
        await world.beat()
        world.now_s += 59.9
        await world.beat()
        assert [len(member) for member in world.members] == [1] * 3
        world.now_s += 0.2
        await world.beat()
        assert [len(member) for member in world.members] == [0] * 3

    run(tmp_path, scenario)


def test_latest_announcement_wins_across_members(tmp_path: Path) -> None:

    async def scenario(world: World) -> None:
        for member, state in [(world.m1, "a"), (world.m3, "b"), (world.m1, "c"), (world.m2, "d")]:
            member.announce("t", "ada", state, MINUTE_MS)
            await world.beat()
            assert world.states() == [{"ada": state}] * 3
        assert {one.member for member in world.members for one in member.listed("t")} == {"m2"}

    run(tmp_path, scenario)


def test_concurrent_announcements_converge(tmp_path: Path) -> None:

    async def scenario(world: World) -> None:
        world.m1.announce("t", "ada", "a", MINUTE_MS)
        world.m2.announce("t", "ada", "b", MINUTE_MS)
        await world.beat()
        await world.beat()
        assert world.states() in ([{"ada": "a"}] * 3, [{"ada": "b"}] * 3)

    run(tmp_path, scenario)


def test_short_ttl_withdraws_an_earlier_beacon(tmp_path: Path) -> None:

    async def scenario(world: World) -> None:
        world.m1.announce("t", "ada", "here", MINUTE_MS)
        await world.beat()
        world.m2.announce("t", "ada", "", 1)
        world.now_s += 0.1
        await world.beat()
        assert world.states() == [{}] * 3

    run(tmp_path, scenario)


def test_beacons_converge_after_a_partition(tmp_path: Path) -> None:

    async def scenario(world: World) -> None:
        world.m1.announce("t", "left", "here", MINUTE_MS)
        await world.beat()
        world.cluster.cut("m3")
        world.m1.announce("t", "left", "", 1)
        world.m1.announce("t", "ada", "", 30_000)
        world.m3.announce("t", "bob", "", 30_000)
        world.now_s += 1
        await world.beat()
        assert [set(states) for states in world.states()] == [{"ada"}, {"ada"}, {"bob", "left"}]
        world.cluster.heal("m3")
        await world.beat()
        assert [set(states) for states in world.states()] == [{"ada", "bob"}] * 3

    run(tmp_path, scenario)


def test_restarted_member_receives_all_beacons_again(tmp_path: Path) -> None:
    """Its own earlier beacons expire by their TTL, and its new announcements override them."""

    async def scenario(world: World) -> None:
        world.m1.announce("t", "ada", "", MINUTE_MS)
        world.m3.announce("t", "bob", "", 10_000)
        world.m3.announce("t", "cyd", "old", MINUTE_MS)
        await world.beat()
        world.m3.close()
        world.m3 = world.start("m3")
        assert world.m3.listed("t") == []
        await world.beat()
        await until(lambda: "ada" in world.states()[2], limit_s=5)
        world.m3.announce("t", "cyd", "new", MINUTE_MS)
        await world.beat()
        assert world.states()[0] == {"ada": "", "bob": "", "cyd": "new"}
        world.now_s += 10
        assert world.states() == [{"ada": "", "cyd": "new"}] * 3

    run(tmp_path, scenario)


def test_second_announcement_wins_after_the_clock_is_set_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The restarted member's counter starts too low, until its peers' acknowledgements raise it."""

    async def scenario(world: World) -> None:
        world.m3.announce("t", "ada", "old", MINUTE_MS)
        await world.beat()
        world.m3.close()
        monkeypatch.setattr("raftos.member.handlers.beacons.time.time_ns", lambda: 0)
        world.m3 = world.start("m3")
        world.m3.announce("t", "ada", "new", MINUTE_MS)
        await world.beat()
        assert world.states() == [{"ada": "old"}, {"ada": "old"}, {"ada": "new"}]
        world.m3.announce("t", "ada", "new", MINUTE_MS)
        await world.beat()
        assert world.states() == [{"ada": "new"}] * 3

    run(tmp_path, scenario)


def test_unresponsive_peer_does_not_delay_the_others(tmp_path: Path) -> None:

    async def scenario(world: World) -> None:
        request_count = 0

        async def hang(_peer_id: str, _body: bytes) -> bytes:
            nonlocal request_count
            request_count += 1
            await asyncio.sleep(5)
            raise Unreachable("too late")

        world.cluster.members["m3"].on_ask(hang)
        for number in range(5):
            world.m1.announce("t", f"n{number}", "", 5_000)
            await until(lambda number=number: f"n{number}" in world.states()[1], limit_s=5)  # type: ignore[misc]
        assert request_count == 1

    run(tmp_path, scenario)


def test_idle_members_send_nothing(tmp_path: Path) -> None:

    async def scenario(world: World) -> None:
        await world.beat()
        assert world.messages == 0

    run(tmp_path, scenario)


# Limits.

TOO_LONG = "ä" * 129
WRONG: list[tuple[tuple[str, str, str, int], type[InvalidInput], str]] = [
    (("", "n", "s", 1), InvalidInput, "topic"),
    (("t", "", "s", 1), InvalidInput, "name"),
    (("t\n", "n", "s", 1), InvalidInput, "topic"),
    (("t", "n\x00", "s", 1), InvalidInput, "name"),
    (("t", "n", "\x1b[2J", 1), InvalidInput, "state"),
    ((TOO_LONG, "n", "s", 1), TooLarge, "topic"),
    (("t", TOO_LONG, "s", 1), TooLarge, "name"),
    (("t", "n", TOO_LONG, 1), TooLarge, "state"),
    (("t", "n", "s", 0), InvalidInput, "ttl_ms"),
    (("t", "n", "s", 60_001), InvalidInput, "ttl_ms"),
]


@pytest.mark.parametrize(("given", "error", "word"), WRONG)
def test_invalid_announcement_names_the_field(
    tmp_path: Path, given: tuple[str, str, str, int], error: type[InvalidInput], word: str
) -> None:

    async def scenario(world: World) -> None:
        with pytest.raises(error, match=word):
            world.m1.announce(*given)
        assert len(world.m1) == 0

    run(tmp_path, scenario)


def test_names_per_topic_are_limited(tmp_path: Path) -> None:

    async def scenario(world: World) -> None:
        for number in range(beacons.MAX_NAMES):
            world.m1.announce("t", f"n{number}", "", 10)
        with pytest.raises(LimitReached):
            world.m1.announce("t", "one more", "", 10)
        world.m1.announce("t", "n0", "again", 10)
        world.m1.announce("another", "one more", "", 10)
        assert len(world.m1.listed("t")) == beacons.MAX_NAMES
        world.now_s += 61
        await world.beat()
        world.m1.announce("t", "one more", "", 10)

    run(tmp_path, scenario)


def test_total_limit_also_applies_to_beacons_from_peers(tmp_path: Path) -> None:

    async def scenario(world: World) -> None:
        for number in range(beacons.MAX_BEACONS - 1):
            world.m1.announce(f"t{number // 500}", f"n{number}", "", MINUTE_MS)
        world.m2.announce("t", "ada", "", MINUTE_MS)
        world.m2.announce("t", "bob", "", MINUTE_MS)
        await world.m2.beat()
        assert len(world.m1) == beacons.MAX_BEACONS
        assert world.states()[0] == {"ada": ""}
        with pytest.raises(LimitReached):
            world.m1.announce("t", "cyd", "", MINUTE_MS)

    run(tmp_path, scenario)


def test_malformed_peer_message_is_rejected(tmp_path: Path) -> None:

    async def scenario(world: World) -> None:
        for body in (b"", b"\xc1", b"\x91\x91\xa1t", b"\x80"):
            with pytest.raises(InvalidInput):
                await world.m1.receive("m2", body)
        assert len(world.m1) == 0

    run(tmp_path, scenario)
