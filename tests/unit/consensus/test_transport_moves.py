"""Peer links when members join, leave and change address, and when both sides dial."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import pytest
import structlog

from raftos.consensus.links.handshake import Dialling, PeerIdentity, first_offer
from raftos.consensus.links.link import CLOSED_EARLY, Settings
from raftos.levels import LEVEL
from tests.unit.consensus.peers import (
    NOWHERE,
    PATIENT,
    QUICK,
    Member,
    Run,
    acceptor,
    linked_pair,
    started,
    stranger_at,
)
from tests.unit.consensus.tcp_proxy import Proxy, proxies

EAGER_REDIAL = msgspec.structs.replace(QUICK, reverse_after_s=0.0)


def agree(a: Member, b: Member) -> bool:
    """Whether a and b are linked with each other, on the same generation."""
    both = bool(a.transport.connected) and bool(b.transport.connected)
    return both and a.generation == b.generation


async def until_settled(a: Member, b: Member, *, calm_s: float = 0.2) -> None:
    """Wait until both ends have the same link for `calm_s`. Retries in case the host stalls."""
    for _ in range(3):
        settled = (
            asyncio.create_task(a.until(lambda: agree(a, b))),
            asyncio.create_task(b.until(lambda: agree(a, b))),
        )
        _, other = await asyncio.wait(settled, return_when=asyncio.FIRST_COMPLETED)
        for task in other:
            task.cancel()
        told = len(a.links), len(b.links)
        await asyncio.sleep(calm_s)
        if agree(a, b) and (len(a.links), len(b.links)) == told:
            return
    raise AssertionError("the link flaps")


def dialled_by_the_lower(member: Member) -> bool:
    return member.generation % 2 == 1


# Addresses.


def test_each_side_advertises_its_address(run: Run) -> None:
    """The advertised address replaces the known one, and is reported before the link."""

    async def scenario() -> None:
        async with linked_pair() as (a, b):
            assert b.moves == [("a", a.transport.address)]
            assert b.transport._peers.get("a") == a.transport.address == a.transport.advertised_address
            assert a.moves == [], "it was dialled where it says it is"

    run(scenario())


def test_advertised_address_can_differ_from_the_listen_address(run: Run) -> None:
    """A member can advertise a forwarded address. One that listens on 0.0.0.0 advertises none."""

    async def scenario() -> None:
        async with acceptor() as b:
            a = Member("a", {"b": b.transport.address}, advertise_address="a.example:4001")
            async with started(a):
                await b.until_told(1)
                assert b.moves == [("a", "a.example:4001")]
            everywhere = Member("c", {"b": b.transport.address}, listen_address="0.0.0.0:0")
            async with started(everywhere):
                await everywhere.until_told(1)
                assert everywhere.transport.advertised_address == ""
                assert len(b.moves) == 1

    run(scenario())


@pytest.mark.parametrize("mover", ["a", "b"])
def test_member_that_restarted_at_a_new_address_is_reconnected(run: Run, mover: str) -> None:
    """Whichever member moved dials the other, which then learns the new address."""

    async def scenario() -> None:
        stayer_id = "b" if mover == "a" else "a"
        stayer = Member(stayer_id, {mover: NOWHERE})
        async with started(stayer):
            before = Member(mover, {stayer_id: stayer.transport.address})
            async with started(before):
                await until_settled(before, stayer)
                old_address = before.transport.address
            await stayer.until(lambda: not stayer.transport.connected)
            after = Member(mover, {stayer_id: stayer.transport.address})
            async with started(after):
                await until_settled(after, stayer)
                assert after.transport.address != old_address
                assert stayer.moves[-1] == (mover, after.transport.address)
                assert stayer.transport._peers.get(mover) == after.transport.address

    run(scenario())


def test_learned_address_is_dialled(run: Run) -> None:
    """After the link closes, the lower id dials the advertised address rather than the dead one."""

    async def scenario() -> None:
        a = Member("a", {"b": NOWHERE})
        async with started(a):
            b = Member("b", {"a": a.transport.address})
            async with started(b):
                await until_settled(a, b)
                assert not dialled_by_the_lower(a)
                a.transport._links.current["b"].close("the test cuts it")
                await a.until(lambda: len(a.links) >= 3)
                await until_settled(a, b)
                assert dialled_by_the_lower(a)

    run(scenario())


def test_setting_the_advertised_address_keeps_the_link(run: Run) -> None:

    async def scenario() -> None:
        async with linked_pair() as (a, b):
            a.transport.set_peer("b", b.transport.address)
            b.transport.drop_peer("c")
            b.transport.set_peer("a", a.transport.address)
            await until_settled(a, b)
            assert len(a.links) == 1
            assert len(b.links) == 1

    run(scenario())


# Either side dials.


def test_normally_the_lower_id_dials(run: Run) -> None:
    """The higher id does not dial while a link is up."""

    async def scenario() -> None:
        async with linked_pair() as (a, b):
            await asyncio.sleep(5 * QUICK.reverse_after_s)
            assert len(a.links) == len(b.links) == 1
            assert dialled_by_the_lower(a)

    run(scenario())


def test_higher_id_dials_only_after_the_fallback_delay(run: Run) -> None:

    async def scenario() -> None:
        settings = msgspec.structs.replace(QUICK, reverse_after_s=0.3)
        a = Member("a", {"b": NOWHERE}, settings=settings)
        async with started(a):
            b = Member("b", {"a": a.transport.address}, settings=settings)
            began_s = asyncio.get_running_loop().time()
            async with started(b):
                await b.until_told(1)
                took_s = asyncio.get_running_loop().time() - began_s
                assert took_s >= 0.3

    run(scenario())


@asynccontextmanager
async def wired_pair(
    settings: Settings, *, known: bool = True
) -> AsyncIterator[tuple[Member, Member, Proxy, Proxy]]:
    """Yield two members that dial each other through proxies, and the two proxies."""
    async with proxies(2) as (to_a, to_b):
        peers = {"a": to_a.address, "b": to_b.address} if known else {}
        a = Member("a", peers, settings=settings, advertise_address=to_a.address)
        b = Member("b", peers, settings=settings, advertise_address=to_b.address)
        async with started(a, b):
            to_a.leads_to, to_b.leads_to = a.transport.address, b.transport.address
            yield a, b, to_a, to_b


def test_simultaneous_dials_result_in_one_link(run: Run) -> None:
    """The proxies are slow enough for the handshakes to cross, and one stable link must result."""

    async def scenario() -> None:
        crossed = 0
        async with wired_pair(EAGER_REDIAL, known=False) as (a, b, to_a, to_b):
            to_a.bytes_per_s = to_b.bytes_per_s = 50_000
            for _ in range(25):
                before = len(a.links) + len(b.links)
                a.transport.set_peer("b", to_b.address)
                b.transport.set_peer("a", to_a.address)
                await until_settled(a, b, calm_s=0.05)
                told = len(a.links) + len(b.links) - before
                assert told <= 4, "more than one link at one end was replaced by the other"
                crossed += told > 2
                a.transport.drop_peer("b")
                b.transport.drop_peer("a")
                await a.until(lambda: not a.transport.connected)
                await b.until(lambda: not b.transport.connected)
                await asyncio.sleep(0.02)
        assert crossed, "not one of these handshakes crossed another: the test shows nothing"

    with structlog.testing.capture_logs() as logs:
        run(scenario())
    reasons = {entry["reason"] for entry in logs if entry["event"] == "no link with peer"}
    # The aborted handshake's close can arrive before the other connection's welcome.
    assert reasons <= {CLOSED_EARLY}, "giving way is no fault"


def test_partitioned_members_reconnect_after_healing(run: Run) -> None:
    """Both directions are cut until both ends notice, and are then healed together."""

    async def scenario() -> None:
        settings = msgspec.structs.replace(QUICK, idle_timeout_s=0.6)
        async with wired_pair(settings) as (a, b, to_a, to_b):
            for _ in range(2):
                await until_settled(a, b)
                old = a.generation
                to_a.cut()
                to_b.cut()
                await a.until(lambda: not a.transport.connected)
                await b.until(lambda: not b.transport.connected)
                await asyncio.sleep(0.5)
                to_a.heal()
                to_b.heal()
                await until_settled(a, b)
                assert a.generation > old
                a.send(b"back")
                await b.until(lambda: b.frames[-1:] == [b"back"])

    run(scenario())


@pytest.mark.parametrize("dead_for", ["a", "b"])
def test_one_reachable_direction_is_enough(run: Run, dead_for: str) -> None:
    """One member cannot be dialled, so the other direction establishes and re-establishes the link."""

    async def scenario() -> None:
        async with wired_pair(QUICK) as (a, b, to_a, to_b):
            (to_a if dead_for == "a" else to_b).cut()
            await until_settled(a, b)
            for _ in range(3):
                old = a.generation
                a.transport._links.current["b"].close("the test cuts it")
                await a.until(lambda: a.generation > old)  # noqa: B023 - awaited here
                await until_settled(a, b)
                assert dialled_by_the_lower(a) == (dead_for == "a")

    run(scenario())


# Guests.


def test_unknown_authenticated_member_is_linked_as_a_guest(run: Run) -> None:
    """The guest can exchange frames and its address is reported, but it is not dialled."""

    async def scenario() -> None:
        async with acceptor(PATIENT) as b:
            guest = Member("new", {"b": b.transport.address})
            async with started(guest):
                await guest.until_told(1)
                assert b.links == [("linked", "new", guest.generation)]
                assert b.moves == [("new", guest.transport.address)]
                assert b.transport._peers.get("new") is None
                assert b.send(b"welcome")
                assert guest.send(b"thanks")
                await guest.until(lambda: guest.frames == [b"welcome"])
                await b.until(lambda: b.frames == [b"thanks"])
                b.transport.set_peer("new", guest.transport.address)
                await until_settled(b, guest)
                assert len(b.links) == 1, "a guest that becomes a peer keeps its link"
                guest.transport.drop_peer("b")
                await b.until_told(3)
                assert dialled_by_the_lower(b), "the peer is dialled, as the guest was not"

    run(scenario())


# Levels.


def test_both_sides_learn_the_peers_feature_level(run: Run) -> None:
    """The level is sent in the handshake, and is known while the link is up."""

    async def scenario() -> None:
        b = Member("b", {}, level=LEVEL + 1, build="raftos 9.0")
        async with started(b):
            a = Member("a", {"b": b.transport.address})
            async with started(a):
                await a.until_told(1)
                await b.until_told(1)
                assert a.transport.level("b") == LEVEL + 1
                assert a.transport._links.open_link("b").about.build == "raftos 9.0"
                assert b.transport.level("a") == LEVEL
                assert b.transport._links.open_link("a").about.build == ""
            await b.until_told(2)
            assert b.transport.level("a") is None

    run(scenario())


# Slow links.


def test_large_frame_on_a_slow_link_reports_progress(run: Run) -> None:
    """Progress is reported at most every 50 ms, and the frames arrive complete and in order."""

    async def scenario() -> None:
        async with wired_pair(QUICK) as (a, b, to_a, to_b):
            await until_settled(a, b)
            assert a.send(b"small")
            assert b.send(b"small")
            await b.until(lambda: b.frames == [b"small"])
            assert a.heard_at_s == b.heard_at_s == []
            to_a.bytes_per_s = to_b.bytes_per_s = 1_000_000
            began_s = asyncio.get_running_loop().time()
            a.send(bytes(600_000), b"heartbeat")
            await b.until(lambda: len(b.frames) == 3)
            took_s = asyncio.get_running_loop().time() - began_s
            assert [len(frame) for frame in b.frames] == [5, 600_000, 9]
            assert len(b.heard_at_s) >= 4
            assert took_s >= 0.5
            assert len(b.heard_at_s) <= took_s / QUICK.progress_interval_s + 1
            assert a.heard_at_s == [], "confirmations are short"

    run(scenario())


def test_unauthenticated_address_is_ignored(run: Run) -> None:
    """A client that fails authentication cannot redirect a peer's traffic to its own address."""

    async def scenario() -> None:
        async with acceptor(PATIENT) as b, stranger_at(b) as thief:
            about = Member("a", {}, advertise_address="thief.example:1").transport._identity.about
            identity = PeerIdentity("a", "cluster", (b"guess" * 8,), about)
            handshake = Dialling(identity, "b", first_offer(0, 1), {"b": 0}.get)
            thief.say(handshake.hello)
            thief.say(handshake.receive(await thief.hear()))
            assert await thief.is_closed()
            assert b.moves == []
            assert b.links == []
            assert b.transport._peers.get("a") == NOWHERE

    run(scenario())
