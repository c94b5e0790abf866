"""Followers that need compacted entries: snapshot offers, installation and acknowledgements."""

from __future__ import annotations

from raftos.consensus.configuration import Add, Standing
from raftos.consensus.raft.guard import FIRST_INDEX
from raftos.consensus.raft.messages import Acknowledged, Append, SnapshotOffered, StaleTerm
from tests.unit.consensus.wire import Wire, request

SEGMENT_BYTES = 600


def left_behind() -> Wire:
    """Return a cluster in which leader a has compacted entries that the restarted c is missing."""
    wire = Wire(segment_bytes=SEGMENT_BYTES)
    wire.elect("a")
    wire.crash("c")
    for number in range(40):
        wire.propose("a", f"value {number}")
        wire.deliver()
    wire.pass_time(0.2)
    wire.trim("a")
    wire.start("c")
    assert wire.members["a"].journal.first_index > wire.members["c"].journal.last_index
    return wire


def test_lagging_follower_installs_a_snapshot_and_catches_up() -> None:
    wire = left_behind()
    wire.until(lambda: bool(wire.members["c"].offers))
    wire.install("c", "a")
    write = wire.propose("c", "after")
    wire.pass_time(0.5)
    assert wire.ended[write] == [request("after")]
    assert wire.members["c"].requests == wire.members["a"].requests


def test_snapshot_offer_raises_the_reported_commit_index() -> None:
    """By its own log alone, the follower would report itself ready and its stale reads as fresh."""
    wire = left_behind()
    wire.until(lambda: bool(wire.members["c"].offers))
    assert wire["c"].status().commit_index == wire.members["c"].offers[-1].index
    wire.install("c", "a")
    wire.pass_time(0.5)
    status = wire["c"].status()
    assert status.commit_index == status.applied_index == wire["a"].status().commit_index


def test_snapshot_offer_is_repeated_without_an_election() -> None:
    wire = left_behind()
    term = wire["a"].core.term
    wire.pass_time(5)
    assert len(wire.members["c"].offers) >= 5
    assert wire.leaders() == ["a"]
    assert wire["a"].core.term == term


def test_no_entries_are_sent_to_a_follower_that_needs_a_snapshot() -> None:
    """The follower would reject each one, causing another round of probing."""
    wire = left_behind()
    wire.until(lambda: bool(wire.members["c"].offers))
    seen = len(wire.delivered)
    wire.propose("a", "more")
    wire.pass_time(1)
    sent = [frame.message for frame in wire.delivered[seen:] if frame.receiver == "c"]
    assert not [message for message in sent if isinstance(message, Append) and message.entries]


def test_entries_committed_during_the_transfer_follow_the_snapshot() -> None:
    wire = left_behind()
    wire.until(lambda: bool(wire.members["c"].offers))
    for number in range(10):
        wire.propose("a", f"meanwhile {number}")
        wire.deliver()
    wire.install("c", "a")
    wire.pass_time(0.5)
    assert wire.members["c"].requests == wire.members["a"].requests


def test_offer_of_a_committed_index_is_not_downloaded() -> None:
    wire = left_behind()
    b, index = wire["b"], wire["b"].core.commit_index
    offer = SnapshotOffered(b.core.term, index, wire.members["b"].journal.last_term, 1_000)
    b.received(wire.now, "a", b.core.links["a"], offer)
    wire.step("b")
    assert not wire.members["b"].offers
    assert not b.wants_snapshot(index)


def test_offer_from_an_older_term_gets_stale_term() -> None:
    wire = left_behind()
    c = wire["c"]
    c.received(wire.now, "a", c.core.links["a"], SnapshotOffered(c.core.term - 1, 900, 1, 1_000))
    wire.step("c")
    assert wire.waiting(StaleTerm)
    assert not wire.members["c"].offers


def test_a_snapshot_is_durable_before_it_is_acknowledged() -> None:
    wire = left_behind()
    wire.until(lambda: bool(wire.members["c"].offers))
    wire.members["c"].disk_stuck = True
    wire.install("c", "a")
    wire.pass_time(0.3)
    assert wire["a"].replication.matched("c") < wire.members["c"].offers[-1].index
    wire.repair_disk("c")
    wire.pass_time(0.3)
    assert wire["a"].replication.matched("c") == wire.members["a"].journal.last_index


def test_installed_snapshot_and_its_configuration_survive_a_restart() -> None:
    wire = Wire(segment_bytes=SEGMENT_BYTES)
    wire.elect("a")
    wire.join("d")
    wire.isolate("d")
    wire.change("a", Add("d", "h:1", Standing.LEARNER))
    for number in range(40):
        wire.propose("a", f"value {number}")
        wire.deliver()
    wire.pass_time(0.2)
    wire.trim("a")
    wire.heal()
    wire.until(lambda: bool(wire.members["d"].offers))
    wire.install("d", "a")
    wire.pass_time(0.3)
    wire.restart("d")
    assert wire["d"].core.voters == ("a", "b", "c")
    assert wire["d"].core.configuration.learners == ("d",)
    wire.pass_time(0.5)
    assert wire.members["d"].requests == wire.members["a"].requests


def test_cluster_commits_after_restarting_a_leader_with_a_compacted_log() -> None:
    wire = left_behind()
    wire.until(lambda: bool(wire.members["c"].offers))
    wire.install("c", "a")
    wire.restart("a")
    wire.until(lambda: len(wire.leaders()) == 1)
    write = wire.propose("a", "again")
    wire.pass_time(0.5)
    assert wire.ended[write] == [request("again")]
    assert len({tuple(member.requests) for member in wire.members.values()}) == 1


def test_installing_a_snapshot_drops_entries_queued_for_applying() -> None:
    """The driver applies a backlog in batches, and a snapshot can be installed between two of them."""
    wire = left_behind()
    wire.until(lambda: bool(wire.members["c"].offers))
    c, last = wire["c"], wire.members["c"].journal.last_index
    [(command, index, term)] = wire.members["b"].journal.entries(last + 1, last + 2)
    previous = Append(c.core.term, index, last, wire.members["c"].journal.last_term, [(command, index, term)])
    c.received(wire.now, "a", c.core.links["a"], previous)
    wire.sync("c")
    assert c.core.output.committed
    wire.install("c", "a")
    assert wire.members["c"].requests == wire.members["a"].requests


def test_an_older_snapshot_that_is_finished_late_is_not_offered() -> None:
    """The older snapshot was being created while the newer was installed, and does not cover the log."""
    wire = left_behind()
    newest = wire["a"].core.snapshot
    assert newest is not None
    wire["a"].snapshot_made(wire.now, 2, 1, 1_000)
    wire.until(lambda: bool(wire.members["c"].offers))
    assert wire.members["c"].offers[-1].index == newest[0]


def test_installing_a_snapshot_raises_the_commit_index() -> None:
    """If this waited for the next heartbeat, the same snapshot would be downloaded again."""
    wire = left_behind()
    wire.until(lambda: bool(wire.members["c"].offers))
    index = wire.members["c"].offers[-1].index
    wire.isolate("c")
    wire.install("c", "a")
    assert wire["c"].core.commit_index == index
    assert not wire["c"].wants_snapshot(index)


def test_heartbeats_to_a_follower_that_needs_a_snapshot_use_the_first_index() -> None:
    """The leader has compacted the follower's last entry, and no longer knows its term."""
    wire = left_behind()
    wire.delivered.clear()
    wire.pass_time(0.5)
    heard = [frame.message for frame in wire.delivered if frame.receiver == "c"]
    appends = [message for message in heard if isinstance(message, Append)]
    assert {(append.prev_index, append.prev_term) for append in appends} == {(FIRST_INDEX, 0)}


def test_a_snapshot_that_ends_before_the_log_begins_is_not_offered() -> None:
    """After the newest snapshot is found damaged, the previous one would leave a gap before the log."""
    wire = left_behind()
    wire["a"].snapshot_lost(wire.now)
    wire["a"].snapshot_made(wire.now, 2, 1, 1_000)
    wire.delivered.clear()
    wire.pass_time(2)
    assert not [frame for frame in wire.delivered if isinstance(frame.message, SnapshotOffered)]


def test_repeated_acknowledgement_waits_for_the_sync() -> None:
    """While a large message is arriving, the entries before it may not be durable yet."""
    wire = Wire()
    wire.elect("a")
    wire.members["b"].disk_stuck = True
    wire.propose("a", "x")
    wire.deliver()
    wire.now += wire.timings.heartbeat_s
    wire["b"].receiving(wire.now, "a", wire["b"].core.links["a"])
    wire.step("b")
    assert not wire.waiting(Acknowledged)
    wire.repair_disk("b")
    assert wire.waiting(Acknowledged)


def test_rejection_is_not_repeated() -> None:
    """Each rejection makes the leader probe for the match index again."""
    wire = Wire()
    wire.elect("a")
    b, ahead = wire["b"], wire.members["b"].journal.last_index + 5
    b.received(wire.now, "a", b.core.links["a"], Append(b.core.term, 0, ahead, b.core.term, []))
    wire.step("b")
    assert wire.waiting(Acknowledged)
    wire.frames.clear()
    wire.now += wire.timings.heartbeat_s
    b.receiving(wire.now, "a", b.core.links["a"])
    wire.step("b")
    assert not wire.frames


def test_partial_message_from_a_non_leader_is_not_a_heartbeat() -> None:
    wire = Wire()
    wire.elect("a")
    b = wire["b"]
    wire.now += wire.timings.election_s
    b.receiving(wire.now, "c", b.core.links["c"])
    assert not b.elections.has_live_leader


def test_acknowledgement_is_repeated_on_a_new_link() -> None:
    wire = Wire()
    wire.elect("a")
    wire.tick("a", after_s=wire.timings.heartbeat_s)
    wire.deliver()
    wire.unlink("a", "b")
    wire.link("a", "b")
    wire.now += wire.timings.heartbeat_s / 4
    wire["a"].replication.send_all()
    wire.step("a")
    wire.deliver(lambda frame: frame.receiver == "b")
    assert [frame for frame in wire.waiting(Acknowledged) if frame.sender == "b"]
