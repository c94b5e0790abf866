"""Safety checks that filter and rewrite messages before PySyncObj sees them.

PySyncObj trusts its peers and its own bookkeeping more than Raft allows. The fixes here are pure functions.
Each has a flag in `Rules`, so that the simulation can disable it and show that it is needed; in production
all are enabled. The numbers are the PySyncObj findings in docs/decisions/consensus.md.

    rule                 failure without it
    keep_next_index   1  an acknowledgement lowers nextIndex, so entries are sent twice
    trim_held         2  a follower truncates matching entries that it has acknowledged
    match_term        3  an acknowledgement from an earlier term counts in the current one
    durable_first     4  an acknowledgement or vote is sent before the sync (27: the leader counts itself)
    pre_vote          6  a rejoining member repeatedly deposes a healthy leader
    members_only     20  a response from a removed member makes every tick raise
    one_change_at_a_time 21  two uncommitted configurations have disjoint quorums
    answer_once       -  a late response to an earlier pre-vote counts, and deposes a healthy leader
    read_own_term     -  a new leader serves a read before it knows the commit index
    read_new_round    -  a read joins a confirmation round that started before the read
    read_match_term   -  a follower in another term confirms a deposed leader
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from raftos.consensus.configuration import CONFIGURATION, decode
from raftos.consensus.raft.messages import Acknowledged, Append
from raftos.errors import UNDECODABLE

FIRST_INDEX = 1
"""The index of the first entry of every log: a no-op of term 0, the same on all members."""

REGULAR = 0
"""The first byte of a log command that the state machine applies. PySyncObj sets this value."""
NO_OP = 1
"""The first byte of an empty log command, such as a new leader's first. PySyncObj sets this value."""
_KINDS = frozenset((REGULAR, NO_OP, CONFIGURATION))
"""The types of log commands that this version knows."""


@dataclass(frozen=True)
class Rules:
    """Switches for raftos's Raft safety checks. Only simulation tests disable one, to prove it is needed."""

    keep_next_index: bool = True
    trim_held: bool = True
    match_term: bool = True
    durable_first: bool = True
    pre_vote: bool = True
    members_only: bool = True
    one_change_at_a_time: bool = True
    answer_once: bool = True
    read_own_term: bool = True
    read_new_round: bool = True
    read_match_term: bool = True


class GuardedLog(Protocol):
    """The part of the log interface that this module's safety checks read."""

    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...

    def term_at(self, index: int) -> int | None: ...


class SafetyViolation(Exception):
    """A message contradicts a committed entry. The member must stop, or it would lose data."""


@dataclass(frozen=True)
class Admitted:
    """An AppendEntries message made safe for PySyncObj, and the highest log index to acknowledge for it."""

    append: Append
    acknowledge_to: int | None = None
    """The highest log index that the follower may acknowledge; None for the end of the appended entries."""


def well_formed(append: Append) -> bool:
    """Whether an append's entries are consecutive, have non-decreasing terms and are of known types."""
    index = append.prev_index
    term = append.prev_term
    if index < FIRST_INDEX or append.commit_index < 0:
        return False
    for command, entry_index, entry_term in append.entries:
        if entry_index != index + 1 or not term <= entry_term <= append.term:
            return False
        if not command:
            return False
        kind = command[0]
        if kind not in _KINDS:
            return False
        if kind == CONFIGURATION and not _is_readable(command):
            return False
        index = entry_index
        term = entry_term
    return True


def _is_readable(command: bytes) -> bool:
    """Return whether a configuration entry decodes. Checked before appending, which puts it into effect."""
    try:
        decode(command)
    except UNDECODABLE:
        return False
    return True


def admit_append(log: GuardedLog, commit_index: int, append: Append, rules: Rules) -> Admitted:
    """Strip the entries that the log already has, so that only a real conflict truncates the log.

    PySyncObj deletes everything after `prev_index`. If the log has all of the append's entries and more after
    them, the append is rewritten as an empty one at the end of the log, where it truncates nothing. The
    acknowledgement and the commit index still go no further than the last entry of the original append.
    Raises SafetyViolation if a committed entry conflicts.
    """
    if append.prev_index < log.first_index - 1:
        return _admit_compacted(log, commit_index, append, rules)
    if not rules.trim_held or log.term_at(append.prev_index) != append.prev_term:
        return Admitted(append)
    held = _count_matching(log, append)
    entries = append.entries[held:]
    index = append.prev_index + held
    if entries:
        if index < commit_index:
            raise SafetyViolation(f"an append of term {append.term} replaces committed entry {index + 1}")
        prev_term = append.prev_term
        if held:
            _, _, prev_term = append.entries[held - 1]
        return Admitted(_rebase(append, index, prev_term, entries, append.commit_index))
    last = log.last_index
    if index == last:
        return Admitted(_rebase(append, index, _term(log, index), [], append.commit_index))
    moved = _rebase(append, last, _term(log, last), [], min(append.commit_index, index))
    return Admitted(moved, acknowledge_to=index)


def _admit_compacted(log: GuardedLog, commit_index: int, append: Append, rules: Rules) -> Admitted:
    """Rewrite an append that starts in the compacted log prefix, so that PySyncObj can accept it.

    Compacted entries are committed, so they match the leader's and are skipped.
    """
    base = log.first_index - 1
    skipped = base - append.prev_index
    if len(append.entries) > skipped:
        _, _, base_term = append.entries[skipped - 1]
        if base_term != log.term_at(base):
            raise SafetyViolation(
                f"an append of term {append.term} has another entry {base} than the snapshot"
            )
        rest = _rebase(append, base, _term(log, base), append.entries[skipped:], append.commit_index)
        return admit_append(log, commit_index, rest, rules)
    index = append.prev_index + len(append.entries)
    last = log.last_index
    moved = _rebase(append, last, _term(log, last), [], min(append.commit_index, index))
    return Admitted(moved, acknowledge_to=index)


def _count_matching(log: GuardedLog, append: Append) -> int:
    """Count the leading entries of the append that the log already has."""
    held = 0
    for _, index, term in append.entries:
        if log.term_at(index) != term:
            break
        held += 1
    return held


def _rebase(
    append: Append, prev: int, prev_term: int, entries: list[tuple[bytes, int, int]], commit: int
) -> Append:
    """Return an append of the same term with another previous entry, entries and commit index."""
    return Append(append.term, commit, prev, prev_term, entries)


def _term(log: GuardedLog, index: int) -> int:
    """Return the term of an entry that must be in the log. Raises SafetyViolation."""
    term = log.term_at(index)
    if term is None:
        raise SafetyViolation(f"the log has no entry {index} although it was just found there")
    return term


def acknowledgement_counts(term: int, last_index: int, acknowledged: Acknowledged, rules: Rules) -> bool:
    """Return whether an acknowledgement is from the leader's current term and within the leader's log.

    For an index beyond the log, PySyncObj would try to send the following entries and raise on every tick.
    """
    if acknowledged.next_index > last_index + 1:
        return False
    return acknowledged.term == term or not rules.match_term


def durable_part(acknowledged: Acknowledged, synced_index: int, rules: Rules) -> tuple[Acknowledged, bool]:
    """Cap an acknowledgement at the leader's durable index. Also returns whether it was capped.

    PySyncObj counts the leader's copy of an entry towards the quorum while it is only in memory, so it must
    not see a follower's acknowledgement of that entry before the leader has synced it.
    """
    beyond = acknowledged.success and acknowledged.next_index - 1 > synced_index
    if not beyond or not rules.durable_first:
        return acknowledged, False
    return Acknowledged(acknowledged.term, synced_index + 1, success=True, reset=False), True
