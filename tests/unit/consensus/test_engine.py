"""The PySyncObj adapter: the internals that it patches exist, and the patches have the intended effect."""

from __future__ import annotations

from typing import Any

import pysyncobj.pickle
import pysyncobj.syncobj
import pytest

from raftos.consensus.raft.engine import APPEND_BYTES, MAX_APPEND_ENTRIES, MODULE_NAMES, PRIVATE_NAMES, Engine
from raftos.consensus.raft.messages import Append, VoteGranted
from raftos.consensus.raft.proposals import MAX_PROPOSAL_BYTES
from raftos.errors import TooLarge
from tests.unit.consensus.wire import Wire, request


def engine_of(wire: Wire, name: str) -> Any:
    return wire[name].core.engine


@pytest.mark.parametrize("name", PRIVATE_NAMES)
def test_every_private_name_we_use_exists_in_pysyncobj(name: str) -> None:
    """PySyncObj's version is pinned; this test detects an incompatible upgrade."""
    plain = pysyncobj.SyncObj.__init__.__code__
    is_method = hasattr(pysyncobj.SyncObj, name)
    assert is_method or name in plain.co_names


@pytest.mark.parametrize("name", MODULE_NAMES)
def test_every_name_we_replace_exists_in_pysyncobjs_module(name: str) -> None:
    assert hasattr(pysyncobj.syncobj, name)


@pytest.mark.parametrize("name", ["Serializer", "pickle", "monotonicTime", "random", "PIPE_NOTIFIER_ENABLED"])
def test_patched_module_globals_are_replaced(name: str) -> None:
    """PySyncObj looks these names up on each use, so replacing the module global is enough."""
    original = {
        "Serializer": pysyncobj.serializer.Serializer,
        "pickle": pysyncobj.pickle,
        "monotonicTime": pysyncobj.monotonic.monotonic,
        "random": __import__("random"),
        "PIPE_NOTIFIER_ENABLED": True,
    }[name]
    assert getattr(pysyncobj.syncobj, name) is not original


def test_replacement_codec_does_not_unpickle() -> None:
    """The payload is a pickle that would call os.system("exit 1")."""
    ours = pysyncobj.syncobj.pickle
    assert ours is not pysyncobj.pickle
    poison = b"cos\nsystem\n(S'exit 1'\ntR."
    assert ours.loads(poison) == (0, (poison,))
    assert ours.dumps((0, (poison,))) == poison


def test_there_is_one_replicated_method_and_it_does_nothing() -> None:
    """PySyncObj numbers methods in sorted order, so a second one would change the meaning of the log."""
    wire = Wire(1)
    assert engine_of(wire, "a")._methodToID == {"hand_over_v0": 0}


def test_engine_never_campaigns_on_its_own_timer() -> None:
    wire = Wire()
    wire.elect("a")
    term = wire["b"].core.term
    for name in "bc":
        engine: Engine = wire[name].core.engine
        for seconds in range(1, 100):
            engine.tick(wire.now + seconds)
        assert not engine.is_candidate
        assert engine.term == term


def test_campaign_starts_an_election() -> None:
    wire = Wire()
    engine = engine_of(wire, "b")
    engine.campaign(wire.now)
    assert engine.is_candidate
    assert engine.term == 1


def test_an_observed_term_is_adopted_without_a_vote() -> None:
    wire = Wire()
    wire.elect("a")
    engine = engine_of(wire, "a")
    engine.observe_term(wire.now, 7)
    assert engine.term == 7
    assert engine.is_leader is False
    assert engine.leader is None
    assert wire.members["a"].journal.vote is None


def test_healthy_cluster_under_load_sends_no_entry_twice() -> None:
    """PySyncObj finding 1: earlier entries are acknowledged while later ones are in flight."""
    wire = Wire()
    wire.elect("a")
    wire.delivered.clear()
    for number in range(200):
        wire.propose("a", str(number))
        wire.propose("b", str(number))
        for frame in wire.frames[: number % 5]:
            wire.frames.remove(frame)
            wire.give(frame)
        if number % 7 == 0:
            wire.pass_time(0.025)
    wire.pass_time(0.3)
    sent = [
        (frame.receiver, index)
        for frame in wire.delivered
        if isinstance(frame.message, Append)
        for _, index, _ in frame.message.entries
    ]
    assert len(sent) > 2 * 50
    assert len(sent) == len(set(sent))


def test_restarted_engine_starts_at_the_applied_index() -> None:
    wire = Wire()
    wire.elect("a")
    for number in range(5):
        wire.propose("a", str(number))
        wire.deliver()
    wire.pass_time(0.2)
    wire.restart("b")
    assert wire["b"].core.engine.commit_index == wire.members["b"].applied_index
    assert wire["b"].core.engine.raftLastApplied == wire.members["b"].applied_index


def test_entries_of_maximum_size_are_committed_and_overwritten() -> None:
    """The follower must still detect a conflict that follows an entry of the maximum size."""
    size = MAX_PROPOSAL_BYTES - 5
    wire = Wire()
    wire.elect("a")
    assert len(request("1" * size)) == MAX_PROPOSAL_BYTES
    first = wire.propose("a", "1" * size)
    wire.pass_time(0.3)
    assert first in wire.ended
    wire.isolate("a")
    wire.propose("a", "2" * size)
    wire.pass_time(2.5)
    (new,) = set(wire.leaders()) - {"a"}
    other = wire.propose(new, "3" * size)
    wire.pass_time(0.1)
    assert other in wire.ended
    for name in "bc":
        wire.unlink("a", name)
    wire.heal()
    for name in "bc":
        wire.link("a", name)
    wire.pass_time(1)
    expected = [request(digit * size) for digit in "132"]
    assert [member.requests for member in wire.members.values()] == [expected] * 3


def test_oversized_proposal_is_rejected_before_it_is_appended() -> None:
    wire = Wire()
    wire.elect("a")
    before = wire.members["a"].journal.last_index
    token = wire.propose("a", "x" * (MAX_PROPOSAL_BYTES - 4))
    assert isinstance(wire.ended[token], TooLarge)
    assert wire.members["a"].journal.last_index == before


@pytest.mark.parametrize("size", [3, 5, 7])
def test_new_leader_sends_every_heartbeat_to_all_followers(size: int) -> None:
    """The leader's disk is stalled, so no commit triggers a send and only heartbeats prevent elections."""
    wire = Wire(size)
    wire["a"].elections.lost_leader()
    wire.tick("a", after_s=0.025)
    wire.deliver(lambda frame: not isinstance(frame.message, VoteGranted))
    wire.members["a"].disk_stuck = True
    wire.deliver()
    assert wire.leaders() == ["a"]
    for _ in range(3):
        wire.delivered.clear()
        wire.pass_time(0.15)
        receivers = {frame.receiver for frame in wire.delivered if isinstance(frame.message, Append)}
        assert receivers == set(wire.names) - {"a"}


def test_log_slice_is_limited_to_one_append() -> None:
    """A member may learn in one message that a gigabyte of its log is committed."""
    wire = Wire(1)
    wire.until(lambda: bool(wire.leaders()))
    for number in range(12):
        wire.propose("a", str(number) * 2**20)
    log = engine_of(wire, "a")._SyncObj__raftLog
    for seen in (log[0:], log[0:100], log[3:9]):
        assert 0 < sum(len(entry[0]) for entry in seen) <= APPEND_BYTES + 1


def test_log_slice_has_terms_but_no_payloads() -> None:
    """PySyncObj needs only the terms for its commit rule, since its apply is a no-op."""
    wire = Wire()
    wire.elect("a")
    wire.propose("a", "x" * 10_000)
    log = engine_of(wire, "a")._SyncObj__raftLog
    assert log[0:3] == [(b"\x01", 1, 0), (b"\x01", 2, 1), (b"\x01", 3, 1)]
    assert log[2:99] == [(b"\x01", 3, 1)]
    assert log[3:4] == []


def test_entry_count_per_append_is_limited() -> None:
    """Reading each entry blocks the leader's event loop, and a follower may be a million behind."""
    wire = Wire()
    wire.elect("a")
    wire.crash("c")
    journal = wire.members["a"].journal
    for _ in range(3 * MAX_APPEND_ENTRIES):
        journal.append(b"\x01", journal.last_index + 1, journal.last_term)
    wire.propose("a", "x")
    wire.start("c")
    wire.delivered.clear()
    wire.pass_time(1)
    counts = [len(frame.message.entries) for frame in wire.delivered if isinstance(frame.message, Append)]
    assert max(counts) == MAX_APPEND_ENTRIES
    assert wire.members["c"].requests == [request("x")]


def test_engine_does_not_retry_a_failed_campaign() -> None:
    """Each campaign raises the term, so each needs a new pre-vote."""
    wire = Wire()
    engine: Engine = wire["b"].core.engine
    engine.campaign(wire.now)
    term = engine.term
    for seconds in range(1, 100):
        engine.tick(wire.now + seconds)
    assert engine.is_candidate
    assert engine.term == term
