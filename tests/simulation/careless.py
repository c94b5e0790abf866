"""Reintroduces PySyncObj's bugs into consensus, one at a time.

A fix that has no switch in `Rules` is disabled here, by replacing the production function for one run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import msgspec

from raftos.consensus import startup
from raftos.consensus.journal import Journal, Mark
from raftos.consensus.raft.core import RaftCore
from raftos.consensus.raft.engine import Engine
from raftos.consensus.raft.follower import FollowerRole
from raftos.consensus.raft.messages import Append, SnapshotOffered
from raftos.consensus.raft.replication import Replication
from tests.simulation.care import Care


def _commit_on_offer(following: FollowerRole, peer: str, offer: SnapshotOffered) -> None:
    """PySyncObj finding 15: a snapshot offer raises the commit index to the follower's last entry."""
    core = following._core
    core.engine.installed(core.journal.last_index)
    _offered(following, peer, offer)


def _install_over_everything(journal: Journal, index: int, term: int, mark: bytes | None) -> None:
    """PySyncObj finding 17: the entries after a snapshot are discarded, even if they match."""
    if journal.last_index > index:
        journal.truncate_from(max(index, journal.first_index))
    _install(journal, index, term, mark)


def _latest_mark(journal: Journal, index: int) -> Mark | None:
    """PySyncObj finding 23: a snapshot carries the latest configuration, even if it is uncommitted."""
    return journal.mark


def _count_learners(engine: Engine, now: float, voters: Iterable[str], learners: Iterable[str]) -> None:
    """PySyncObj finding 24: learners count towards the quorum."""
    _configure(engine, now, [*voters, *learners], ())


def _first_members_count(core: RaftCore) -> None:
    """PySyncObj finding 22: after a restart the initial members vote, until the log changes them again."""
    _take_configuration(core)
    if not hasattr(core, "engine"):
        journal, core.journal = core.journal, _Unmarked()  # type: ignore[assignment]
        _take_configuration(core)
        core.journal, core._mark = journal, journal.mark


class _Unmarked:
    mark = None


def _append_with_unsynced_commit(replication: Replication, start: int) -> tuple[Append, int]:
    """PySyncObj finding 27: a sole voter sends a commit index that its own disk has not reached."""
    append, size_bytes = _append(replication, start)
    commit_index = replication._core.engine.commit_index
    return msgspec.structs.replace(append, commit_index=commit_index), size_bytes


_append = Replication._append
_offered, _install, _configure = FollowerRole.handle_snapshot_offer, Journal.install, Engine.configure
_take_configuration = RaftCore._configure

_REPLACED: dict[str, tuple[Any, str, Callable[..., Any]]] = {
    "whole_snapshots": (FollowerRole, "handle_snapshot_offer", _commit_on_offer),
    "keeps_tail": (Journal, "install", _install_over_everything),
    "trusts_journal": (startup, "_is_ahead", lambda _journal, _newest: True),
    "snapshots_as_agreed": (Journal, "mark_at", _latest_mark),
    "derives_members": (RaftCore, "_configure", _first_members_count),
    "tells_synced": (Replication, "_append", _append_with_unsynced_commit),
    "learners_apart": (Engine, "configure", _count_learners),
}


@contextmanager
def careless_consensus(care: Care) -> Iterator[None]:
    """Patch consensus during the block with the bugs of the disabled safeguards."""
    with ExitStack() as stack:
        for name, (owner, attribute, replacement) in _REPLACED.items():
            if not getattr(care, name):
                stack.enter_context(_replaced(owner, attribute, replacement))
        if not care.trusts_journal:
            stack.enter_context(_replaced(Journal, "install", _install_over_everything))
        yield


@contextmanager
def _replaced(owner: Any, attribute: str, replacement: Callable[..., Any]) -> Iterator[None]:
    before = getattr(owner, attribute)
    setattr(owner, attribute, replacement)
    try:
        yield
    finally:
        setattr(owner, attribute, before)
