"""The adapter around PySyncObj, and the only module that imports it.

The engine uses PySyncObj's Raft core (log matching, vote counting, the commit rule) and replaces everything
else: clock, codec, journal, transport, serializer, randomness, election timing and the loop that sends
appends (`replication.py`). The caller passes in the time, and the engine does no I/O. Errors from the state
machine never reach PySyncObj: its one replicated method is a no-op, and the replica reads committed entries
from the journal itself.

These PySyncObj internals are used, and a test checks that each exists (`PRIVATE_NAMES`, `MODULE_NAMES`). The
PySyncObj findings are listed in docs/decisions/consensus.md.

    pysyncobj.syncobj.createJournal, .Serializer, .pickle, .monotonicTime, .random,
    .PIPE_NOTIFIER_ENABLED          module globals, looked up on each use and replaced here
    _SyncObj__raftNextIndex         an acknowledgement must not lower it               (finding 1)
    _SyncObj__raftElectionDeadline  the replica decides when to campaign               (finding 6)
    _SyncObj__sendAppendEntries     the replica sends appends, with flow control
    _SyncObj__newAppendEntriesTime  when the next heartbeat is due
    _SyncObj__raftLastApplied       the applied state is in SQLite and survives a restart
    _SyncObj__raftCommitIndex       raised when a snapshot is installed
    _SyncObj__otherNodes, .__readonlyNodes, .__raftMatchIndex, .__lastResponseTime
                                    the configuration is replaced as a whole           (findings 21 to 24)
    _RAFT_STATE, _getLeader, _onTick, _poller, _applyCommand, _checkCommandsToApply
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from types import SimpleNamespace
from typing import Any, Protocol

import pysyncobj.syncobj as so
from pysyncobj import SyncObj, SyncObjConf, replicated
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from raftos.consensus.raft.guard import FIRST_INDEX, NO_OP, Rules
from raftos.consensus.raft.messages import (
    Acknowledged,
    Append,
    Message,
    VoteGranted,
    VoteRequest,
)

PRIVATE_NAMES = (
    "_SyncObj__raftNextIndex",
    "_SyncObj__raftElectionDeadline",
    "_SyncObj__sendAppendEntries",
    "_SyncObj__newAppendEntriesTime",
    "_SyncObj__raftLastApplied",
    "_SyncObj__raftCommitIndex",
    "_SyncObj__otherNodes",
    "_SyncObj__readonlyNodes",
    "_SyncObj__raftMatchIndex",
    "_SyncObj__lastResponseTime",
    "_getLeader",
    "_onTick",
    "_poller",
    "_applyCommand",
    "_checkCommandsToApply",
)
MODULE_NAMES = (
    "_RAFT_STATE",
    "createJournal",
    "Serializer",
    "pickle",
    "monotonicTime",
    "random",
    "PIPE_NOTIFIER_ENABLED",
)

APPEND_BYTES = 4 * 2**20
"""The approximate size limit of one AppendEntries message, also set as PySyncObj's batch size.

PySyncObj would split a larger entry over several messages, and does that incorrectly (PySyncObj finding 19).
"""
MAX_APPEND_ENTRIES = 2_000
"""Maximum entries per AppendEntries message. Reading one blocks the event loop for about 10 microseconds."""
MAX_ENTRY_BYTES = APPEND_BYTES // 2
"""The size limit of a log entry, chosen so that any entry fits into one AppendEntries message."""

_NO_OP = bytes((NO_OP,))
_clock = SimpleNamespace(now=0.0)


class EngineLog(Protocol):
    """The part of the journal's interface that the PySyncObj adapter uses."""

    term: int
    vote: str | None

    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def last_term(self) -> int: ...
    def append(self, payload: bytes, index: int, term: int) -> None: ...
    def truncate_from(self, index: int) -> None: ...
    def term_at(self, index: int) -> int | None: ...
    def entries(self, start: int, stop: int | None = None, max_bytes: int | None = None) -> Sequence[Any]: ...
    def set_hard_state(self, term: int, vote: str | None) -> None: ...


class _Codec:
    """Replaces pickle in PySyncObj, so that log payloads are stored as plain bytes.

    PySyncObj expects a command to be (method id, arguments). There is only one replicated method, with id 0.
    """

    @staticmethod
    def dumps(command: tuple[int, tuple[bytes]]) -> bytes:
        return command[1][0]

    @staticmethod
    def loads(payload: bytes) -> tuple[int, tuple[bytes]]:
        return 0, (payload,)


class _NoSerializer:
    """A no-op serializer that disables PySyncObj's own snapshots."""

    def __init__(self, *_: object) -> None: ...

    def checkSerializing(self) -> tuple[int, None]:  # noqa: N802 - PySyncObj's name
        return so.SERIALIZER_STATE.NOT_SERIALIZING, None

    def cancelTransmisstion(self, _: Node) -> None: ...  # noqa: N802 - PySyncObj's name

    def getTransmissionData(self, _: Node) -> None: ...  # noqa: N802 - PySyncObj's name


class _Node(str, Node):  # type: ignore[misc]  # PySyncObj has no types
    """A PySyncObj node that is also a `str`, so that hashing and comparison run in C."""

    __slots__ = ()
    id = property(attrgetter("_id"))


_NO_NODE = _Node("")


class _JournalAdapter:
    """Presents the journal through PySyncObj's journal interface.

    Position 0 is the entry before the log's first: the snapshot's last entry, of which only the term is
    known. PySyncObj needs only the index and term of entries, since applying them is a no-op, so the adapter
    returns no payloads.
    """

    def __init__(self, log: EngineLog, committed: int) -> None:
        self.committed = committed
        """The commit index, which PySyncObj updates through `setRaftCommitIndex`."""
        self._log = log

    @property
    def _first(self) -> int:
        return max(self._log.first_index - 1, FIRST_INDEX)

    def __len__(self) -> int:
        return self._log.last_index - self._first + 1

    def __getitem__(self, item: int | slice) -> Any:
        # Fast path: PySyncObj reads single entries dozens of times per step, only to find the log's first and
        # last index.
        if item == -1:
            return b"", self._log.last_index, self._log.last_term
        first = self._first
        if isinstance(item, int):
            return b"", first + item, self._log.term_at(first + item)
        start = first + (item.start or 0)
        # PySyncObj slices without an end only to see whether an entry exists and has a successor, so two
        # entries suffice.
        stop = start + 2 if item.stop is None else min(first + item.stop, start + MAX_APPEND_ENTRIES)
        last = self._log.last_index
        return [(_NO_OP, index, self._log.term_at(index)) for index in range(start, min(stop, last + 1))]

    def add(self, command: bytes, index: int, term: int) -> None:
        self._log.append(command, index, term)

    def deleteEntriesFrom(self, position: int) -> None:  # noqa: N802 - PySyncObj's name
        self._log.truncate_from(self._first + position)

    def setCurrentTerm(self, term: int, vote: str | None) -> None:  # noqa: N802 - PySyncObj's name
        self._log.set_hard_state(term, vote)

    def getCurrentTerm(self) -> int:  # noqa: N802 - PySyncObj's name
        return self._log.term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802 - PySyncObj's name
        return self._log.vote

    def getRaftCommitIndex(self) -> int:  # noqa: N802 - PySyncObj's name
        return self.committed

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802 - PySyncObj's name
        self.committed = index

    def onOneSecondTimer(self) -> None: ...  # noqa: N802 - PySyncObj's name

    def _destroy(self) -> None: ...


Send = Callable[[str, Message], None]


class _Outbox(Transport):  # type: ignore[misc]  # PySyncObj has no types
    """PySyncObj's transport: converts its dictionaries into messages and passes them to the replica.

    Appends bypass this class, because `replication.py` builds them.
    """

    def __init__(self, send: Send) -> None:
        super().__init__(None, None, [])
        self._send = send

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        translate = _OUTGOING.get(message["type"])
        if translate is not None:
            self._send(node.id, translate(message))
        return True


_OUTGOING: dict[str, Callable[[dict[str, Any]], Message]] = {
    # PySyncObj's AppendEntries response has no term, so the term is 0 here; `FollowerRole.send` fills in the
    # current one (PySyncObj finding 3).
    "next_node_idx": lambda m: Acknowledged(0, m["next_node_idx"], m["success"], m["reset"]),
    "request_vote": lambda m: VoteRequest(m["term"], m["last_log_index"], m["last_log_term"]),
    "response_vote": lambda m: VoteGranted(m["term"]),
}


class Engine(SyncObj):  # type: ignore[misc]  # PySyncObj has no types
    """One member's PySyncObj instance. No method blocks, and the caller supplies the current time."""

    _SyncObj__newAppendEntriesTime: float
    _SyncObj__raftCommitIndex: int

    def __init__(
        self,
        member_id: str,
        log: EngineLog,
        send: Send,
        send_appends: Callable[[], None],
        *,
        now: float,
        heartbeat_s: float,
        fallback_s: float,
        applied_index: int,
        append_bytes: int = APPEND_BYTES,
    ) -> None:
        _clock.now = now
        committed = max(applied_index, FIRST_INDEX, log.first_index - 1)
        self._log = log
        self._heartbeat_s = heartbeat_s
        self.is_leader = False
        self.is_candidate = False
        self._journal = _JournalAdapter(log, committed)
        so.createJournal = lambda _: self._journal
        self._outbox = _Outbox(send)
        self._send_appends = send_appends
        self._nodes: dict[str, _Node] = {}
        conf = SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=True,
            appendEntriesPeriod=heartbeat_s,
            raftMinTimeout=heartbeat_s * 4,
            raftMaxTimeout=heartbeat_s * 5,
            connectionTimeout=heartbeat_s * 5,
            leaderFallbackTimeout=fallback_s,
            appendEntriesBatchSizeBytes=append_bytes,
            onStateChanged=self._state_changed,
        )
        conf.logCompactionMinEntries = math.inf
        conf.logCompactionMinTime = math.inf
        super().__init__(_Node(member_id), [], conf, transport=self._outbox)
        self._SyncObj__raftLastApplied = committed
        self._poller = SimpleNamespace(poll=lambda _: None)
        self._disable_election_timer()

    @replicated  # type: ignore[untyped-decorator]  # PySyncObj has no types
    def hand_over(self, payload: bytes) -> None:
        """Do nothing. PySyncObj logs only calls to replicated methods, so calling this appends `payload`.

        Committed entries are applied outside PySyncObj.
        """

    def configure(self, now: float, voters: Iterable[str], learners: Iterable[str]) -> None:
        """Set the other voters and the learners, retaining the progress of members that remain.

        PySyncObj's own membership commands are not used: they are pickled, they are applied again after a
        restart, and a promoted learner counts towards the quorum without ever voting.
        """
        voter_nodes = {self._node(voter) for voter in voters}
        learner_nodes = {self._node(learner) for learner in learners}
        self._SyncObj__otherNodes = voter_nodes
        self._SyncObj__readonlyNodes = learner_nodes
        known = voter_nodes | learner_nodes
        next_indexes = self._SyncObj__raftNextIndex
        match_indexes = self._SyncObj__raftMatchIndex
        removed = [node for node in match_indexes if node not in known]
        for node in removed:
            del match_indexes[node]
            next_indexes.pop(node, None)
        for node in known:
            next_indexes.setdefault(node, self._log.last_index + 1)
            match_indexes.setdefault(node, 0)
            self._SyncObj__lastResponseTime.setdefault(node, now)

    def _node(self, peer: str) -> _Node:
        """Return the cached PySyncObj node of a peer."""
        node = self._nodes.get(peer)
        if node is None:
            node = _Node(peer)
            self._nodes[peer] = node
        return node

    def linked(self, peer: str) -> None:
        self._outbox._onNodeConnected(self._node(peer))

    def unlinked(self, peer: str) -> None:
        self._outbox._onNodeDisconnected(self._node(peer))

    def tick(self, now: float) -> None:
        """Advance the commit index, check the quorum and send heartbeats if due. Never starts an election."""
        _clock.now = now
        self._onTick(0)

    def campaign(self, now: float) -> None:
        """Increment the term and request votes. Call only after winning a pre-vote."""
        _clock.now = now
        self._SyncObj__raftElectionDeadline = -math.inf
        self._onTick(0)
        self._disable_election_timer()

    def propose(self, now: float, payload: bytes) -> int:
        """Append an entry as the leader and send it; returns its index."""
        _clock.now = now
        self.hand_over(payload)
        self._checkCommandsToApply()
        self._SyncObj__sendAppendEntries()
        return self._log.last_index

    def append_as_leader(self, now: float, command: bytes, adopt: Callable[[], None]) -> int:
        """Append and replicate a command that PySyncObj does not interpret, and return its index.

        `adopt` is called between appending and sending, so that a configuration entry is sent to the members
        of the new configuration.
        """
        _clock.now = now
        self._log.append(command, self._log.last_index + 1, self._log.term)
        adopt()
        self._SyncObj__sendAppendEntries()
        return self._log.last_index

    def installed(self, index: int) -> None:
        """Raise the commit index and the applied index to `index`, after a snapshot was installed."""
        self._SyncObj__raftCommitIndex = max(self._SyncObj__raftCommitIndex, index)
        self._journal.committed = self._SyncObj__raftCommitIndex
        self._SyncObj__raftLastApplied = max(self._SyncObj__raftLastApplied, index)

    def observe_term(self, now: float, term: int) -> None:
        """Move to the higher `term` as a follower that has not voted."""
        self._deliver(
            now,
            _NO_NODE,
            {"type": "request_vote", "term": term, "last_log_term": -1, "last_log_index": -1},
        )

    def append(self, now: float, peer: str, message: Append) -> None:
        """Pass an AppendEntries request to PySyncObj."""
        self._deliver(
            now,
            self._node(peer),
            {
                "type": "append_entries",
                "term": message.term,
                "commit_index": message.commit_index,
                "prevLogIdx": message.prev_index,
                "prevLogTerm": message.prev_term,
                "entries": message.entries,
            },
        )

    def acknowledged(self, now: float, peer: str, message: Acknowledged, rules: Rules) -> None:
        """Pass an AppendEntries response to PySyncObj, without letting a success lower nextIndex."""
        node = self._node(peer)
        next_indexes = self._SyncObj__raftNextIndex
        before = next_indexes.get(node, 0)
        next_index = max(message.next_index, FIRST_INDEX + 1)
        self._deliver(
            now,
            node,
            {
                "type": "next_node_idx",
                "next_node_idx": next_index,
                "reset": message.reset,
                "success": message.success,
            },
        )
        if rules.keep_next_index and message.success and not message.reset and node in next_indexes:
            next_indexes[node] = max(before, next_indexes[node])

    def record_contact(self, peer: str, at: float) -> None:
        """Set the time of a follower's last response, which check-quorum uses."""
        self._SyncObj__lastResponseTime[self._node(peer)] = at

    def vote_requested(self, now: float, peer: str, message: VoteRequest) -> None:
        """Pass a RequestVote request to PySyncObj."""
        self._deliver(
            now,
            self._node(peer),
            {
                "type": "request_vote",
                "term": message.term,
                "last_log_index": message.last_index,
                "last_log_term": message.last_term,
            },
        )

    def vote_granted(self, now: float, peer: str, message: VoteGranted) -> None:
        """Pass a granted vote to PySyncObj."""
        self._deliver(now, self._node(peer), {"type": "response_vote", "term": message.term})

    @property
    def leader(self) -> str | None:
        node = self._getLeader()
        return None if node is None else node.id

    @property
    def term(self) -> int:
        return self._log.term

    @property
    def commit_index(self) -> int:
        return self._journal.committed

    def _deliver(self, now: float, node: Node, message: dict[str, Any]) -> None:
        """Pass a message to PySyncObj, and disable the election timer that it may have reset."""
        _clock.now = now
        self._outbox._onMessageReceived(node, message)
        self._disable_election_timer()

    def next_index(self, peer: str) -> int:
        """Return the index of the next entry to send to `peer` (Raft's nextIndex)."""
        return int(self._SyncObj__raftNextIndex.get(self._node(peer), self._log.last_index + 1))

    def heartbeat_at(self) -> float:
        """Return the time after which the next tick sends the leader's heartbeats."""
        return self._SyncObj__newAppendEntriesTime

    def sent(self, peer: str, last_index: int) -> None:
        """Record that `peer` was sent all entries up to `last_index`."""
        self._SyncObj__raftNextIndex[self._node(peer)] = last_index + 1

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802 - PySyncObj's name
        """Replace PySyncObj's send loop, which has no flow control and can spin (PySyncObj finding 18)."""
        self._SyncObj__newAppendEntriesTime = _clock.now + self._heartbeat_s
        self._send_appends()

    def _state_changed(self, _: int, state: int) -> None:
        """Record whether PySyncObj is now the leader or a candidate."""
        self.is_leader = state == so._RAFT_STATE.LEADER
        self.is_candidate = state == so._RAFT_STATE.CANDIDATE

    def _disable_election_timer(self) -> None:
        self._SyncObj__raftElectionDeadline = math.inf


def _patch_pysyncobj() -> None:
    """Replace PySyncObj's serializer, codec, clock and randomness, for the whole process."""
    so.Serializer = _NoSerializer
    so.pickle = _Codec
    so.monotonicTime = lambda: _clock.now
    so.random = SimpleNamespace(random=lambda: 0.5)
    so.PIPE_NOTIFIER_ENABLED = False


_patch_pysyncobj()
