"""Three in-memory replicas on a manually driven network: writes, durability, restarts and transfers."""

from __future__ import annotations

import pytest

from raftos.consensus.base import Role
from raftos.consensus.journal import Journal, JournalIdentity
from raftos.consensus.raft.core import Timings
from raftos.consensus.raft.messages import (
    Acknowledged,
    Append,
    BarrierAsked,
    Forwarded,
    StaleTerm,
    TimeoutNow,
)
from raftos.errors import Conflict, InvalidInput, NoQuorum, OutcomeUnknown
from tests.simulation.storage import SimulatedStorage
from tests.unit.consensus.wire import Frame, Wire, request


def test_write_through_any_member_is_replicated_to_all() -> None:
    wire = Wire()
    wire.elect("a")
    tokens = {name: wire.propose(name, name) for name in wire.names}
    wire.deliver()
    assert [wire.ended[tokens[name]] for name in wire.names] == [[request(name)] for name in wire.names]
    wire.pass_time(0.2)
    assert [set(member.requests) for member in wire.members.values()] == [set(map(request, "abc"))] * 3


def write_awaiting_sync() -> tuple[Wire, object]:
    """Return a cluster and a write of leader a that waits for b's stalled disk, while c is isolated."""
    wire = Wire()
    wire.elect("a")
    wire.isolate("c")
    wire.members["b"].disk_stuck = True
    write = wire.propose("a", "x")
    wire.deliver()
    return wire, write


def test_follower_acknowledges_only_durable_entries() -> None:
    wire, write = write_awaiting_sync()
    assert not wire.waiting(Acknowledged)
    assert write not in wire.ended
    wire.repair_disk("b")
    wire.deliver()
    assert wire.ended[write] == [request("x")]


def test_held_acknowledgement_is_not_sent_on_a_new_link() -> None:
    """The leader restarts probing on a new link, and will ask again."""
    wire, _ = write_awaiting_sync()
    wire.unlink("a", "b")
    wire.link("a", "b")
    wire.repair_disk("b")
    assert not wire.waiting(Acknowledged)
    wire.pass_time(0.5)
    assert wire.members["b"].requests == [request("x")]


def test_leader_counts_itself_only_for_durable_entries() -> None:
    """The write stays uncommitted until the leader has synced it, even if both followers have."""
    wire = Wire()
    wire.elect("a")
    wire.members["a"].disk_stuck = True
    write = wire.propose("a", "x")
    wire.deliver()
    last = wire.members["a"].journal.last_index
    assert [wire["a"].replication.matched(name) for name in "bc"] == [last, last]
    assert write not in wire.ended
    wire.repair_disk("a")
    assert wire.ended[write] == [request("x")]


def test_member_applies_only_locally_durable_entries() -> None:
    wire = Wire()
    wire.elect("a")
    wire.members["c"].disk_stuck = True
    write = wire.propose("a", "x")
    wire.pass_time(0.3)
    assert write in wire.ended
    assert wire["c"].core.engine.commit_index == wire["a"].core.commit_index
    assert wire.members["c"].requests == []
    wire.repair_disk("c")
    assert wire.members["c"].requests == [request("x")]


def test_unhealthy_leader_steps_down() -> None:
    wire = Wire()
    wire.elect("a")
    write = wire.propose("a", "x")
    wire["a"].set_trouble(wire.now, "disk full")
    wire.step("a")
    wire.pass_time(2)
    assert wire.leaders() in (["b"], ["c"])
    assert wire.ended[write] == [request("x")]
    assert wire["a"].status().trouble == "disk full"


def test_leader_with_a_stalled_disk_is_replaced_after_two_election_timeouts() -> None:
    wire = Wire()
    wire.elect("a")
    wire.members["a"].disk_stuck = True
    write = wire.propose("a", "x")
    assert wire.until(lambda: wire.leaders() in (["b"], ["c"])) <= wire.timings.fallback_s + 0.1
    wire.pass_time(2)
    assert wire.ended[write] == [request("x")]


def test_unhealthy_single_member_rejects_writes_until_it_recovers() -> None:
    wire = Wire(1)
    wire.until(lambda: bool(wire.leaders()))
    wire["a"].set_trouble(wire.now, "disk full")
    token = wire.propose("a", "x", within_s=0.5)
    wire.pass_time(1)
    assert isinstance(wire.ended[token], NoQuorum)
    wire["a"].set_trouble(wire.now, None)
    again = wire.propose("a", "x")
    wire.pass_time(0.1)
    assert wire.ended[again] == [request("x")]


def test_messages_from_old_links_and_responses_from_non_members_are_dropped() -> None:
    wire = Wire()
    wire.elect("a")
    core = wire["b"].core
    term, generation = core.term, core.links["a"]
    wire["b"].received(wire.now, "a", generation - 1, StaleTerm(term + 5))
    wire["b"].received(wire.now, "z", generation, StaleTerm(term + 5))
    wire["b"].linked(wire.now, "z", 99)
    wire["b"].received(wire.now, "z", 99, StaleTerm(term + 5))
    wire.step("b")
    assert core.term == term


def test_append_from_an_older_term_gets_stale_term() -> None:
    """The old leader then steps down. Otherwise it would never learn of the higher term."""
    wire = Wire()
    wire.elect("a")
    wire["b"].received(wire.now, "a", wire["b"].core.links["a"], Append(0, 1, 1, 0, []))
    wire.step("b")
    assert [frame.message for frame in wire.waiting(StaleTerm)] == [StaleTerm(wire["b"].core.term)]


def test_duplicated_messages_have_no_effect() -> None:
    wire = Wire()
    wire.elect("a")
    tokens = [wire.propose(name, name) for name in "abc"]
    reads = [wire.read(name) for name in "abc"]
    while wire.frames:
        frame = wire.frames.pop(0)
        wire.give(frame)
        wire.give(frame)
    wire.pass_time(0.3)
    assert [wire.ended[token] for token in tokens] == [[request(name)] for name in "abc"]
    assert set(reads) <= set(wire.ended)
    assert wire.leaders() == ["a"]
    assert len({tuple(member.applied) for member in wire.members.values()}) == 1


def test_deposed_leader_catches_up_and_drops_conflicting_entries() -> None:
    wire = Wire(timings=Timings(append_bytes=400))
    wire.elect("a")
    wire.isolate("a")
    lost = [wire.propose("a", f"lost {number}", within_s=0.2) for number in range(2)]
    wire.until(lambda: wire.leaders() not in ([], ["a"]))
    (leader,) = set(wire.leaders()) - {"a"}
    for number in range(100):
        wire.propose(leader, f"{number} {'x' * 50}")
        wire.deliver()
    wire.heal()
    wire.pass_time(1.5)
    assert all(isinstance(wire.ended[token], OutcomeUnknown) for token in lost)
    assert wire.members["a"].requests == wire.members[leader].requests
    assert len(wire.members["a"].requests) == 100


def test_long_conflicting_tail_is_replaced() -> None:
    """Leaders that never reach a quorum leave an entry each, and probing steps back one entry at a time."""
    wire = Wire()
    wire.elect("a")
    member = wire.members["c"]
    wire.crash("c")
    journal = Journal.open(member.storage, JournalIdentity("wire", "c"))
    term = journal.last_term
    for number in range(1, 60):
        journal.append(b"\x01", journal.last_index + 1, term + number)
        journal.set_hard_state(term + number, None)
    write = journal.take()
    assert write is not None
    journal.writer.write(write)
    wire.start("c")
    wire.propose("a", "x", within_s=9)
    wire.propose("b", "y", within_s=9)
    wire.pass_time(4)
    assert len({tuple(one.applied) for one in wire.members.values()}) == 1
    assert set(wire.members["c"].requests) <= {request("x"), request("y")}


@pytest.mark.slow
def test_restart_at_any_point_loses_no_acknowledged_write() -> None:
    """Each member is restarted after each number of delivered messages."""
    for place in range(12):
        for name in "abc":
            wire = Wire()
            wire.elect("a")
            first = wire.propose("a", "first")
            second = wire.propose("b", "second")
            for _ in range(place):
                if wire.frames:
                    wire.give(wire.frames.pop(0))
            wire.restart(name)
            wire.pass_time(2.5)
            known = [wire.ended[token] for token in (first, second) if token in wire.ended]
            applied = {tuple(member.requests) for member in wire.members.values()}
            assert len(applied) == 1
            (requests,) = applied
            assert all(set(result) <= set(requests) for result in known if isinstance(result, list))


def test_followers_stop_sending_requests_to_a_leader_that_stepped_down() -> None:
    """The leader's last heartbeat is recent, but its rejection starts an election immediately."""
    wire = Wire()
    wire.elect("a")
    wire["a"].set_trouble(wire.now, "disk full")
    wire.step("a")
    write, read = wire.propose("b", "x"), wire.read("c")
    wire.deliver()
    assert (
        len([frame for frame in wire.delivered if isinstance(frame.message, Forwarded | BarrierAsked)]) == 2
    )
    wire.pass_time(0.2)
    assert wire.leaders() in (["b"], ["c"])
    assert {write, read} <= set(wire.ended)


def test_transfer_to_an_offline_member_is_rejected_immediately() -> None:
    wire = Wire()
    wire.elect("a")
    wire.crash("c")
    token = wire.transfer("a", "c")
    assert isinstance(wire.ended[token], Conflict)


def test_failed_transfer_pauses_writes_for_at_most_a_second() -> None:
    """The caller's longer deadline does not apply, because all writes wait for the transfer."""
    wire = Wire()
    wire.elect("a")
    wire.isolate("c")
    transfer = wire.transfer("a", "c", within_s=60)
    write = wire.propose("a", "x")
    wire.pass_time(1.1)
    assert isinstance(wire.ended[transfer], Conflict)
    assert wire.ended[write] == [request("x")]


def test_transfer_makes_the_target_leader_and_loses_no_write() -> None:
    wire = Wire()
    wire.elect("a")
    before = wire.propose("a", "before")
    transfer = wire.transfer("a", "b")
    during = wire.propose("a", "during"), wire.propose("c", "during too")
    wire.pass_time(0.5)
    assert wire.leaders() == ["b"]
    assert wire.ended[transfer] == "b"
    assert wire.ended[before] == [request("before")]
    assert [wire.ended[token] for token in during] == [[request("during")], [request("during too")]]


def test_stalled_state_machine_is_given_only_one_batch() -> None:
    """The state's disk may be full for hours. The backlog must stay in the journal, not in memory."""
    wire = Wire()
    wire.elect("a")
    wire.members["b"].apply_stuck = True
    for number in range(20):
        wire.propose("a", str(number) * 2**18)
        wire.deliver()
    wire.pass_time(0.2)
    assert len(wire.members["b"].handed_over) == 1
    wire.members["b"].apply_stuck = False
    wire.pass_time(0.2)
    assert wire.members["b"].requests == wire.members["a"].requests


class CountingStorage(SimulatedStorage):
    """Simulated storage that counts the bytes read from it."""

    read_bytes = 0

    def read(self, name: str, offset: int, size: int) -> bytes:
        self.read_bytes += size
        return super().read(name, offset, size)


def test_follower_with_a_full_window_causes_no_disk_reads_on_the_leader() -> None:
    """A follower that is far behind must not slow down the cluster's writes."""
    wire = Wire(timings=Timings(append_bytes=10_000), cache_bytes=5_000)
    storage = wire.members["a"].storage = CountingStorage()
    wire.restart("a")
    wire.elect("a")
    wire.crash("c")
    for _ in range(100):
        wire.propose("a", "x" * 1_000)
        wire.deliver()

    def c_falls_silent(frame: Frame) -> bool:
        silent = wire["a"].replication.matched("c") > 10
        return not (silent and frame.sender == "c" and isinstance(frame.message, Acknowledged))

    wire.start("c")
    for _ in range(3):
        wire.tick("a", after_s=0.1)
        wire.deliver(c_falls_silent)
    assert 10 < wire["a"].replication.matched("c") < 50
    before = storage.read_bytes
    for _ in range(50):
        wire.propose("a", "y")
        wire.deliver(c_falls_silent)
    assert storage.read_bytes - before < 50_000
    wire.pass_time(1)
    assert wire.members["c"].requests == wire.members["a"].requests


def test_invalid_transfers_get_specific_errors() -> None:
    wire = Wire()
    wire.elect("a")
    on_follower, to_stranger = wire.transfer("b", "c"), wire.transfer("a", "z")
    first, second = wire.transfer("a", None), wire.transfer("a", "b")
    wire.pass_time(0.5)
    assert isinstance(wire.ended[on_follower], NoQuorum)
    assert isinstance(wire.ended[to_stranger], InvalidInput)
    assert isinstance(wire.ended[second], Conflict)
    assert [wire.ended[first]] == wire.leaders() != ["a"]


def test_status_reports_role_leader_indexes_and_quorum() -> None:
    wire = Wire()
    wire.elect("a")
    wire.propose("a", "x")
    wire.pass_time(0.2)
    leader, follower = wire["a"].status(), wire["b"].status()
    assert leader.role == Role.LEADER
    assert follower.role == Role.FOLLOWER
    assert leader.leader_id == follower.leader_id == "a"
    assert leader.commit_index == follower.applied_index == leader.synced_index
    assert follower.connected == ("a", "c")
    assert follower.has_quorum is True
    wire.isolate("b")
    wire.pass_time(1)
    assert not wire["b"].status().has_quorum


def test_stalled_disk_does_not_accumulate_held_messages() -> None:
    """Reads continue through the other members, at thousands of confirmation rounds per second."""
    wire = Wire()
    wire.elect("a")
    wire.members["c"].disk_stuck = True
    wire.propose("a", "x")
    wire.pass_time(1)
    held = len(wire["c"].core._held)
    for _ in range(100):
        reads = [wire.read("a") for _ in range(10)]
        wire.pass_time(0.1)
        assert set(reads) <= set(wire.ended)
    assert len(wire["c"].core._held) <= held + 1
    wire.repair_disk("c")
    wire.pass_time(0.5)
    wire.crash("b")
    read = wire.read("a")
    wire.pass_time(0.2)
    assert read in wire.ended


def test_sync_releases_only_acknowledgements_of_the_entries_it_wrote() -> None:
    wire, _ = write_awaiting_sync()
    under_way, written = wire.members["b"].begin_write(), wire.members["b"].journal.last_index
    wire.propose("a", "y")
    wire.deliver()
    wire.finish_write("b", under_way)
    assert wire["a"].replication.matched("b") == written
    wire.repair_disk("b")
    wire.deliver()
    assert wire["a"].replication.matched("b") == written + 1


def test_closing_an_old_link_does_not_close_the_current_one() -> None:
    wire = Wire()
    wire.elect("a")
    b = wire["b"]
    b.unlinked(wire.now, "a", b.core.links["a"] - 1)
    assert "a" in b.core.links


def test_requests_are_resent_when_a_link_is_replaced() -> None:
    """The leader's heartbeat arrives immediately on the new link, so the leader never appears lost."""
    wire = Wire()
    wire.elect("a")
    write, read = wire.propose("b", "x"), wire.read("b")
    wire.frames.clear()
    a, b, log = wire["a"], wire["b"], wire.members["a"].journal
    generation = b.core.links["a"] + 100
    a.linked(wire.now, "b", generation)
    b.linked(wire.now, "a", generation)
    heartbeat = Append(a.core.term, a.core.commit_index, log.last_index, log.last_term, [])
    b.received(wire.now, "a", generation, heartbeat)
    wire.step("b")
    wire.pass_time(0.5)
    assert wire.ended[write] == [request("x")]
    assert isinstance(wire.ended[read], int)


def test_acknowledgement_from_a_later_term_deposes_the_leader() -> None:
    wire = Wire()
    wire.elect("a")
    a = wire["a"]
    later = Acknowledged(a.core.term + 1, 2, success=True, reset=False)
    a.received(wire.now, "b", a.core.links["b"], later)
    assert not a.core.is_leader
    assert a.core.term == later.term


def test_transfer_pauses_proposals_until_the_target_catches_up() -> None:
    """A lagging target would get no votes, and new entries could keep it from catching up."""
    wire = Wire()
    wire.elect("a")
    wire.isolate("b")
    wire.propose("a", "x")
    wire.deliver()
    wire.transfer("a", "b")
    last = wire.members["a"].journal.last_index
    write = wire.propose("a", "y")
    wire.tick("a", after_s=0.025)
    assert wire.members["a"].journal.last_index == last
    assert not wire.waiting(TimeoutNow)
    wire.heal()
    wire.pass_time(1)
    assert wire.leaders() == ["b"]
    assert wire.ended[write] == [request("y")]


def test_transfer_defaults_to_the_most_up_to_date_voter() -> None:
    """Writes are paused until the target has caught up."""
    wire = Wire()
    wire.elect("a")
    wire.isolate("c")
    wire.propose("a", "x")
    wire.deliver()
    done = wire.transfer("a", None)
    wire.pass_time(0.5)
    assert wire.ended[done] == "b"


def test_transfer_without_a_known_successor_ends_with_outcome_unknown() -> None:
    wire = Wire()
    wire.elect("a")
    wire.isolate("a")
    done = wire.transfer("a", "b", within_s=0.2)
    wire["a"].core.engine.observe_term(wire.now, wire["a"].core.term + 1)
    wire.tick("a", after_s=0.3)
    assert isinstance(wire.ended[done], OutcomeUnknown)


def test_lagging_follower_reports_the_leaders_commit_index():
    wire = Wire()
    wire.elect("a")
    wire.members["b"].disk_stuck = True
    wire.propose("a", "x")
    wire.pass_time(0.2)
    status = wire["b"].status()
    assert status.applied_index < status.commit_index == wire["a"].status().commit_index
