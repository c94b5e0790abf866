"""Rebuilds the state from a snapshot and the journal, as a second opinion on the live one."""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
import threading
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from raftos.common.progress import Phase, WorkMeter
from raftos.consensus.journal import JournalFailed
from raftos.consensus.raft.proposals import entry_payload
from raftos.consensus.snapshots import Stored
from raftos.consensus.snapshots.manager import extract
from raftos.consensus.startup import Opened
from raftos.errors import RaftosError
from raftos.state import db_files
from raftos.state.machine import Applying, CannotApply, Machine
from raftos.state.space import require_room
from raftos.state.view import StateView, Viewed

BATCH_ENTRIES = 256
BATCH_BYTES = 64 * 1024
CHECKPOINT_BATCHES = 64
POLL_S = 0.02
MAX_STEP_S = 0.04
FAILURES = (RaftosError, JournalFailed, CannotApply, OSError, sqlite3.Error)


class Replayed(NamedTuple):
    digest: bytes
    is_verified: bool
    """Whether the replay began at the first log entry, or at a verified snapshot."""


def mismatch(index: int) -> str:
    """Return the message for a state that differs from its replay at `index`."""
    return f"at entry {index} its rows differ from those that its snapshot and journal give"


def scratch_folder(opened: Opened, name: str = "replay") -> Path:
    return opened.machine.folder / name


async def replayed_digest(
    opened: Opened,
    cluster_id: str,
    index: int,
    *,
    scratch: str = "replay",
    rest_share: int = 0,
    work: WorkMeter | None = None,
) -> Replayed | None:
    """Replay the log from a snapshot up to `index`, and return the digest of the result.

    Returns None if the log was compacted meanwhile. The replay rests `rest_share` times as long as it works.
    With 0 it takes half of a busy event loop, and so outpaces the writes. Raises one of `FAILURES` if the
    state cannot be rebuilt.
    """
    folder = scratch_folder(opened, scratch)
    first_index = opened.journal.first_index
    bases = [each for each in opened.snapshots.all() if first_index - 1 <= each.header.index <= index]
    if first_index > 1 and not bases:
        return None
    # Of unverified bases, the oldest is the least likely to have been made after the damage.
    base = next((each for each in bases if each.header.is_verified), bases[-1] if first_index > 1 else None)
    stopped = threading.Event()
    work = work or WorkMeter()
    try:
        open_base = partial(_open, opened, folder, base, cluster_id)
        machine = await asyncio.to_thread(work.run, open_base, "extracting the last snapshot")
        try:
            if not await _replay(opened, machine, index, rest_share, work):
                return None
            digest = await asyncio.to_thread(
                work.run, partial(_digest, machine, stopped), "hashing the replayed rows"
            )
            return Replayed(digest, base is None or base.header.is_verified)
        finally:
            stopped.set()
            await asyncio.to_thread(work.run, machine.close)  # Closing syncs the file.
    finally:
        await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)


def _open(opened: Opened, folder: Path, base: Stored | None, cluster_id: str) -> Machine:
    """Open a scratch state machine in `folder`, from the snapshot `base` or else empty."""
    shutil.rmtree(folder, ignore_errors=True)
    if base is not None:
        require_room(folder.parent, base.header.raw_bytes)
        db_files.put_in_place(folder, extract(opened.snapshots, base, folder))
    machine = Machine(folder, cluster_id=cluster_id)
    machine.extend_wal()
    return machine


async def _replay(opened: Opened, machine: Machine, index: int, rest_share: int, work: WorkMeter) -> bool:
    """Apply the log up to `index` to a scratch state machine; False if entries were compacted."""
    loop = asyncio.get_running_loop()
    journal = opened.journal
    batches = 0
    machine.applies_in_background = True
    started_s = loop.time()
    step_s = 0.0
    done_bytes = 0
    while (start := machine.applied_index + 1) <= index:
        if start < journal.first_index:
            return False
        batches += 1
        require_room(machine.folder, 0)
        entries = journal.entries(start, min(index + 1, start + BATCH_ENTRIES), BATCH_BYTES)
        done_bytes += sum(len(payload) for payload, _, _ in entries)
        advance = partial(work.report, Phase("replaying the log", done_bytes))
        await _apply(machine, [(at, entry_payload(payload)) for payload, at, _ in entries], advance)
        advance()
        if (paused_s := loop.time()) - started_s >= step_s:
            await asyncio.sleep(rest_share * min(paused_s - started_s, MAX_STEP_S))
            started_s = loop.time()
            step_s = 0.0 if rest_share else min(started_s - paused_s, MAX_STEP_S)
        if batches % CHECKPOINT_BATCHES == 0:
            await asyncio.to_thread(work.run, partial(machine.checkpoint, restart=True))
    return True


async def _apply(
    machine: Machine, entries: list[tuple[int, bytes]], advance: Callable[[], None]
) -> list[list[bytes]]:
    """Apply entries, waiting for a background apply and calling `advance` while it progresses."""
    position = 0
    while True:
        try:
            return machine.apply(entries)
        except Applying:
            if machine.background and machine.background.work.position != position:
                position = machine.background.work.position
                advance()
            await asyncio.sleep(POLL_S)


def _digest(machine: Machine, stopped: threading.Event) -> bytes:
    """Hash the rows of a state machine.

    It ends early once `stopped` is set: a large state takes minutes, and the process's exit waits for it.
    """

    def check() -> None:
        if stopped.is_set():
            raise InterruptedError("the replay was cancelled")

    views: list[Viewed] = []
    machine.request_view(machine.applied_index, views.append)
    view = views[0]
    if not isinstance(view, StateView):
        raise view
    with closing(view):
        return view.digest(check)
