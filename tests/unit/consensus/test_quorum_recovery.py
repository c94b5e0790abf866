"""Quorum recovery, when the members that were presumed lost come back."""

from __future__ import annotations

from raftos.consensus import quorum_recovery
from raftos.consensus.configuration import Add, Configuration, Peer, Standing, encode
from raftos.consensus.journal import Journal, JournalIdentity
from tests.unit.consensus.wire import Wire, request


def make_sole_voter(wire: Wire, name: str) -> None:
    """Modify a stopped member's journal as the offline recovery command does."""
    journal = Journal.open(wire.members[name].storage, JournalIdentity("wire", name))
    others = tuple(other for other in wire.names if other != name)
    quorum_recovery._append(journal, name, encode(Configuration((Peer(name, ""),), others)))
    journal.close()


def test_recovered_log_is_never_mixed_with_the_other_members_log() -> None:
    """Former leader a has unreplicated entries, and the others had a leader in the next term."""
    wire = Wire()
    wire.elect("a")
    wire.propose("a", "agreed")
    wire.pass_time(0.3)
    wire.isolate("a")
    for number in range(2):
        wire.propose("a", f"own {number}")
    for peer in "bc":
        wire.unlink("a", peer)
    wire.until(lambda: bool({"b", "c"}.intersection(wire.leaders())))
    wire.pass_time(1.5)
    [leader] = wire.leaders()
    for number in range(6):
        wire.propose(leader, f"theirs {number}")
        wire.deliver()
    wire.pass_time(0.3)
    theirs = wire.members[leader].requests
    for name in "abc":
        wire.crash(name)
    wire.heal()
    make_sole_voter(wire, "a")
    for name in "bc":
        wire.start(name)
    wire.until(lambda: bool(wire.leaders()))
    wire.start("a")
    wire.pass_time(3)
    own = [request(text) for text in ("agreed", "own 0", "own 1")]
    assert wire.members["a"].requests in (own, theirs)


def test_returning_members_with_a_later_configuration_are_expelled() -> None:
    """The sole voter missed the others' last configuration. Two clusters must never share an id."""
    wire = Wire()
    wire.elect("b")
    wire.isolate("a")
    wire.join("d")
    for number in range(5):
        wire.propose("b", f"{number}")
        wire.deliver()
    wire.change("b", Add("d", "h:1", Standing.LEARNER))
    wire.pass_time(0.5)
    for name in wire.names:
        wire.crash(name)
    wire.heal()
    make_sole_voter(wire, "a")
    wire.start("a")
    wire.pass_time(3)
    for name in "bcd":
        wire.start(name)
    wire.pass_time(3)
    assert wire["b"].core.configuration_index > wire["a"].core.configuration_index
    assert all(wire[name].core.expelled for name in "bcd")
