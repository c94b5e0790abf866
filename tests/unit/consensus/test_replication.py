"""What the leader sends: entries within the window, heartbeats, and the commit index."""

from __future__ import annotations

from raftos.consensus.raft.core import Timings
from raftos.consensus.raft.messages import Acknowledged, Append
from raftos.consensus.raft.replication import COMMIT_NOTICE_DELAY_S
from tests.unit.consensus.wire import Wire


def elected() -> Wire:
    """Return a cluster led by a in which all members are up to date."""
    wire = Wire()
    wire.elect("a")
    wire.delivered.clear()
    return wire


def appends_to(wire: Wire, name: str) -> list[Append]:
    """Return the undelivered appends addressed to member `name`."""
    return [frame.message for frame in wire.waiting(Append) if frame.receiver == name]  # type: ignore[misc]


def watch(wire: Wire, name: str, *, watching: bool = True) -> None:
    """Set whether member `name` has watchers, and wait until a heartbeat response tells the leader."""
    wire[name].watching = watching
    wire.pass_time(0.15)


def commit(wire: Wire, text: str = "x") -> None:
    """Commit a write on leader a, without delivering the new commit index to the followers."""
    write = wire.propose("a", text)
    wire.deliver(lambda frame: isinstance(frame.message, Append) and bool(frame.message.entries))
    wire.deliver(lambda frame: isinstance(frame.message, Acknowledged))
    assert write in wire.ended


def knows(wire: Wire, name: str) -> bool:
    return wire.members[name].applied_index == wire.members["a"].applied_index


def test_commit_index_is_piggybacked_on_the_next_entry() -> None:
    """With sequential writes, announcing a commit needs no message of its own."""
    wire = elected()
    commit(wire)
    assert appends_to(wire, "b") == []
    assert wire["a"].replication.has_unannounced_commit
    wire.propose("a", "y")
    [append] = appends_to(wire, "b")
    assert append.entries
    wire.deliver()
    assert wire.members["b"].requests == wire.members["a"].requests[:1]


def test_commit_index_is_sent_alone_after_a_delay() -> None:
    wire = elected()
    commit(wire)
    wire.now += 2 * COMMIT_NOTICE_DELAY_S
    wire.step("a")
    assert [append.entries for append in appends_to(wire, "b")] == [[]]
    assert not wire["a"].replication.has_unannounced_commit
    wire.deliver()
    assert knows(wire, "b")


def test_commit_index_accompanies_any_message_to_a_follower() -> None:
    """A follower that is sent a response does not have to wait for the commit index."""
    wire = elected()
    write = wire.propose("b", "x")
    wire.deliver()
    assert write in wire.ended
    assert knows(wire, "b")
    assert not knows(wire, "c")


def test_commit_index_is_sent_immediately_only_to_followers_with_watchers() -> None:
    wire = elected()
    watch(wire, "b")
    commit(wire)
    assert [append.entries for append in appends_to(wire, "b")] == [[]]
    assert appends_to(wire, "c") == []
    wire.deliver()
    assert knows(wire, "b")
    assert not knows(wire, "c")


def test_commit_index_is_delayed_again_once_watchers_are_gone() -> None:
    wire = elected()
    watch(wire, "b")
    watch(wire, "b", watching=False)
    commit(wire)
    assert appends_to(wire, "b") == []


def test_new_leader_learns_of_watchers_from_acknowledgements() -> None:
    """Every acknowledgement carries the flag, so a leader change needs no extra message."""
    wire = elected()
    watch(wire, "b")
    wire.crash("a")
    wire.elect("c")
    wire.propose("c", "x")
    wire.deliver()
    assert wire.members["b"].applied_index == wire.members["c"].applied_index


def test_watching_flag_is_reset_with_the_link() -> None:
    wire = elected()
    watch(wire, "b")
    wire.unlink("a", "b")
    wire.link("a", "b")
    wire["b"].watching = False
    wire.pass_time(0.15)
    commit(wire)
    assert appends_to(wire, "b") == []
    watch(wire, "b")
    commit(wire)
    assert appends_to(wire, "b")


def far_behind() -> Wire:
    """Return a cluster in which b's acknowledgements are blocked and its window is full."""
    wire = Wire(timings=Timings(append_bytes=1_000))
    wire.elect("a")
    wire.cut.add(("b", "a"))
    for number in range(10):
        wire.propose("a", str(number % 10) * 500)
        wire.deliver()
    wire.delivered.clear()
    return wire


def sent_to_b(wire: Wire) -> list[Append]:
    return [
        frame.message
        for frame in wire.delivered
        if frame.receiver == "b" and isinstance(frame.message, Append)
    ]


def test_follower_with_a_full_window_gets_heartbeats_at_its_match_index() -> None:
    """The heartbeat's commit index does not exceed the match index either."""
    wire = far_behind()
    matched = wire["a"].replication.matched("b")
    for _ in range(4):
        wire.tick("a", after_s=0.06)
        wire.deliver()
    heartbeats = sent_to_b(wire)
    assert 2 <= len(heartbeats) <= 4
    for heartbeat in heartbeats:
        assert heartbeat.prev_index == matched
        assert heartbeat.entries == []
        assert heartbeat.commit_index <= matched


def test_replication_resumes_at_the_first_unsent_entry() -> None:
    wire = far_behind()
    end = wire["a"].replication.matched("c")
    wire.heal()
    wire.deliver()
    indexes = [index for append in sent_to_b(wire) for _, index, _ in append.entries]
    assert indexes == list(range(indexes[0], end + 1))
    assert wire["a"].replication.matched("b") == end


def test_followers_at_the_same_index_share_one_append() -> None:
    """The append is built and encoded only once."""
    wire = elected()
    wire.propose("a", "x")
    first, second = appends_to(wire, "b") + appends_to(wire, "c")
    assert first is second


def test_redundant_acknowledgement_needs_no_step() -> None:
    """The first acknowledgement committed the entry, so a step for the second would be wasted."""
    wire = elected()
    wire.propose("a", "x")
    wire.deliver(lambda frame: isinstance(frame.message, Append))
    due = []
    for frame in wire.waiting(Acknowledged):
        due.append(wire["a"].received(wire.now, frame.sender, frame.generation, frame.message))
        wire.step("a")
    assert due == [True, False]


def test_highest_deferred_acknowledgement_counts() -> None:
    """A heartbeat's response arrives after an entry's, and acknowledges a lower index."""
    wire = Wire(timings=Timings(append_bytes=1_000))
    wire.elect("a")
    wire.isolate("c")
    wire.members["a"].disk_stuck = True
    wire.propose("a", "x")
    wire.deliver()
    wire.cut.add(("a", "b"))
    write = wire.propose("a", "y" * 3_000)
    wire.tick("a", after_s=0.12)
    assert [len(append.entries) for append in appends_to(wire, "b")] == [1, 0]
    wire.cut.remove(("a", "b"))
    wire.deliver()
    wire.repair_disk("a")
    assert write in wire.ended


def test_new_link_resets_a_full_window() -> None:
    """The responses are lost with the old link, so the follower would never be sent more entries."""
    wire = far_behind()
    wire.unlink("a", "b")
    wire.heal()
    wire.link("a", "b")
    wire.pass_time(0.2)
    assert wire["a"].replication.matched("b") == wire["a"].core.journal.last_index


def test_follower_with_a_full_window_gets_the_commit_index_once_it_responds() -> None:
    wire = Wire(timings=Timings(append_bytes=1_000))
    wire.elect("a")
    wire.cut.add(("b", "a"))
    write = wire.propose("a", "x" * 3_000)
    wire.deliver()
    assert write in wire.ended
    wire.now += 2 * COMMIT_NOTICE_DELAY_S
    wire.step("a")
    assert appends_to(wire, "b") == []
    wire.heal()
    wire.deliver()
    assert knows(wire, "b")


def test_acknowledgement_that_frees_the_window_needs_a_step() -> None:
    """Otherwise the leader would wait for the next tick, up to half a heartbeat away."""
    wire = far_behind()
    answer = next(frame for frame in wire.waiting(Acknowledged) if frame.sender == "b")
    assert wire["a"].received(wire.now, "b", answer.generation, answer.message)


def sync(wire: Wire, name: str) -> bool:
    """Complete one write on a stalled disk, and return whether the replica then needs a step."""
    member = wire.members[name]
    write = member.begin_write()
    member.journal.writer.write(write)
    member.journal.finish(write)
    return member.replica.synced(wire.now)


def test_leader_sync_needs_a_step_if_acknowledgements_were_deferred() -> None:
    wire = elected()
    wire.members["a"].disk_stuck = True
    wire.propose("a", "x")
    wire.deliver()
    assert sync(wire, "a")


def test_follower_sync_needs_a_step_only_if_a_committed_entry_waited() -> None:
    wire = elected()
    wire.members["b"].disk_stuck = True
    wire.propose("a", "x")
    wire.deliver(lambda frame: isinstance(frame.message, Append))
    assert not sync(wire, "b")
    wire.deliver()
    wire.propose("a", "y")
    wire.deliver()
    wire.now += 2 * COMMIT_NOTICE_DELAY_S
    wire.step("a")
    wire.deliver()
    assert sync(wire, "b")


def test_sole_voters_sync_needs_a_step() -> None:
    """The sync alone commits the entry, and no response will trigger a step."""
    wire = Wire(1)
    wire.until(lambda: bool(wire.leaders()))
    wire.members["a"].disk_stuck = True
    wire.propose("a", "x")
    assert sync(wire, "a")


def test_only_followers_without_clients_batch_their_applies():
    wire = elected()
    wire.read("c")
    wire.pass_time(0.15)
    for _ in range(4):
        wire.tick("a", after_s=COMMIT_NOTICE_DELAY_S / 10)
        commit(wire)
    leader, idle, busy = (wire.members[name].applied_index for name in "abc")
    assert idle == leader - 3
    assert busy == leader - 1
    wire.isolate("a")
    wire.tick("b", after_s=COMMIT_NOTICE_DELAY_S)
    assert wire.members["b"].applied_index == busy
