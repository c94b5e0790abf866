"""Plans the deletion of jobs' old staged files, outputs and logs.

A file expires KEEP_MS after it was written, unless a job holds it. A job holds the staged files that existed
when it was submitted, back to KEEP_MS before its start, and a flow's step also holds that time's outputs.
A client refreshes the files that it reuses, so those include all that the job needs, and nothing later.

A job holds files for a day after its end, or while it can be retried. An empty `held-` folder continues the
hold of a long job.
Ages are measured in cluster time, so a wrong wall clock can only delay an expiry.
"""

from __future__ import annotations

import re
import sqlite3
from bisect import bisect_left
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import accumulate, chain
from typing import Any, NamedTuple

from raftos.errors import Conflict, InvalidInput, NotFound
from raftos.launcher.layout import AFTER_VARIABLE, JOBS_FOLDER, LOGS_FOLDER
from raftos.state.clock import earliest_date_since, wall_of
from raftos.state.command import MAX_ROWS, Command, Query
from raftos.state.domains import files, tasks
from raftos.state.domains.files import tree
from raftos.state.domains.files.multipart_types import Walk
from raftos.state.domains.files.queries import list_entries
from raftos.state.domains.services import queries as service_queries
from raftos.state.domains.tasks import queries as task_queries
from raftos.state.domains.tasks.lifecycle import decode_kept
from raftos.state.domains.tasks.naming import not_archived
from raftos.state.domains.tasks.spec import job_of
from raftos.state.domains.triggers import queries as trigger_queries

DAY_MS = 86_400_000
KEEP_MS = tasks.ARCHIVE_MS
SUBMIT_MS = 3_600_000
"""A flow may stage the list of a reused step this long after it has submitted another step."""
INTERVAL_S = 3_600.0
_ROOT = re.compile(f"({re.escape(JOBS_FOLDER)}/[^/]+)/staged/")
_PINNED = re.compile("pinned-[0-9a-f]{16}")
_HELD = re.compile("held" + "-([0-9]{1,19})" * 5)
_FLOW = re.compile("flow[/-]([0-9a-f]{16})")
"""Starts the key of a step and the name of a driver, and gives the start of the manifest's name."""
_JOBS = f"""
SELECT id, {wall_of("created_ms")}, {wall_of("ended_ms")}, kept, key FROM submissions
WHERE instr(kept, CAST('/staged/' AS BLOB)) AND ({{}} OR failed + cancelled > 0)
"""  # noqa: S608 - constants only

Read = Callable[[Query], Awaitable[Any]]
ReadAtOnce = Callable[[Callable[[sqlite3.Connection], Any]], Awaitable[tuple[int, Any]]]


class _Job(NamedTuple):
    """The first five fields are the name of its `held-` folder."""

    id: int
    started_ms: int
    """For a flow's step, the start of the flow."""
    created_ms: int
    ended_ms: int
    """0 until it has ended."""
    is_flow: int
    reads_reused: bool = False
    """It may still fetch the outputs of another run, which can have any age."""


class _Holds:
    """Each pair holds the files up to a position that were written since a time."""

    def __init__(self, pairs: Iterable[tuple[int, int]], default_ms: int) -> None:
        self._pairs = sorted(pairs)
        times = (since_ms for _, since_ms in reversed(self._pairs))
        self._since_ms = [*accumulate(times, min, initial=default_ms)][::-1]

    def since_ms(self, position: int) -> int:
        return self._since_ms[bisect_left(self._pairs, (position,))]


def pinned_in_use(db: sqlite3.Connection) -> set[str]:
    """The folders that a trigger, a kept service version or a stored task refers to."""
    domains = (trigger_queries, service_queries, task_queries)
    specs = chain.from_iterable(domain.specs_containing(db, b"/pinned-") for domain in domains)
    return {job.folder for job in map(job_of, specs) if job}


async def plan(query: Read, read: ReadAtOnce, now_ms: int) -> AsyncIterator[list[Any]]:
    """Yield batches of commands. A staged file is deleted only at the version that was seen."""
    _, in_use = await read(pinned_in_use)
    roots = [f"{JOBS_FOLDER}/{each.name}" async for page in _pages(query, JOBS_FOLDER) for each in page]
    stored = (await read(_stored_jobs))[1] if roots else {}
    _, before_ms = await read(partial(earliest_date_since, time_ms=now_ms - KEEP_MS))
    for root in roots:
        names = {each.name async for page in _pages(query, root) for each in page}
        pinned = {f"{root}/{name}" for name in names if _PINNED.fullmatch(name)}
        async for batch in _unused_pinned(query, pinned - in_use, before_ms):
            yield batch
        jobs, commands = _with_ended_jobs(root, stored.get(root, []), names, before_ms)
        for at in range(0, len(commands), MAX_ROWS):
            yield commands[at : at + MAX_ROWS]
        async for batch in _old_staged(query, read, f"{root}/staged", jobs, before_ms):
            yield batch
        async for batch in _old_runs(query, f"{root}/runs", jobs, before_ms):
            yield batch
        async for batch in _old_logs(query, f"{root}/{LOGS_FOLDER}"):
            yield batch
        for folder in (f"{root}/staged", f"{root}/runs", f"{root}/{LOGS_FOLDER}", root):
            if (await read(partial(_is_empty, folder)))[1]:
                yield [files.Remove(folder)]


def _stored_jobs(db: sqlite3.Connection) -> dict[str, list[_Job]]:
    """The stored submissions that use staged files, by user folder."""
    jobs = defaultdict(list)
    for number, created_ms, ended_ms, blob, key in db.execute(_JOBS.format(not_archived(db))):
        kept = decode_kept(blob)
        flow = _FLOW.match(key or "") or _FLOW.match(kept.name)
        # An entry for a step with reused tasks ends with the hash of their list.
        reads_reused = not ended_ms and bool(
            re.search('"[0-9a-f]{64}"]', kept.spec.env.get(AFTER_VARIABLE, ""))
        )
        for root in {*_ROOT.findall(" ".join(kept.spec.argv))}:
            started_ms = min(created_ms, (flow and _staged_ms(db, root, flow[1])) or created_ms)
            job = _Job(
                id=number,
                started_ms=started_ms,
                created_ms=created_ms,
                ended_ms=ended_ms or 0,
                is_flow=bool(flow),
                reads_reused=reads_reused,
            )
            jobs[root].append(job)
    return jobs


def _staged_ms(db: sqlite3.Connection, root: str, prefix: str) -> int | None:
    with suppress(NotFound, Conflict):
        for each in list_entries(db, files.List(f"{root}/staged", prefix, 1), None).items:
            return each.modified_ms if each.name.startswith(prefix) else None
    return None


def _with_ended_jobs(
    root: str, stored: list[_Job], names: set[str], before_ms: int
) -> tuple[list[_Job], list[Command]]:
    """All jobs that hold files, and the commands that update the `held-` folders among `names`."""
    held = {name: _Job(*map(int, found.groups())) for name in names if (found := _HELD.fullmatch(name))}  # type: ignore[arg-type]
    long = (job for job in stored if job.ended_ms > max(job.started_ms + DAY_MS, before_ms))
    new = {"held" + "".join(f"-{each:d}" for each in job[:5]) for job in long} - names
    commands: list[Command] = [files.Mkdir(f"{root}/{name}") for name in sorted(new)]
    commands += [files.Remove(f"{root}/{name}") for name, job in held.items() if job.ended_ms < before_ms]
    return [*stored, *(job for job in held.values() if job.ended_ms >= before_ms)], commands


async def _old_staged(
    query: Read, read: ReadAtOnce, folder: str, jobs: list[_Job], before_ms: int
) -> AsyncIterator[list[files.Remove]]:
    by_revision = _Holds(((job.id, job.started_ms - KEEP_MS) for job in jobs), before_ms)
    by_time = _Holds(((job.created_ms + SUBMIT_MS, job.started_ms) for job in jobs if job.is_flow), before_ms)

    def removals(page: list[files.Entry], db: sqlite3.Connection) -> list[files.Remove]:
        return [
            files.Remove(f"{folder}/{each.name}", False, each.condition)
            for each in page
            if each.modified_ms < by_time.since_ms(each.modified_ms)
            and re.fullmatch("[0-9a-f]{64}", each.name)
            and (file := tree.find(db, f"{folder}/{each.name}").file)
            and each.modified_ms < by_revision.since_ms(file >> tree.ID_BITS)  # When it was first staged.
        ]

    async for page in _pages(query, folder):
        if batch := (await read(partial(removals, page)))[1]:
            yield batch


async def _old_runs(
    query: Read, folder: str, jobs: list[_Job], before_ms: int
) -> AsyncIterator[list[files.Remove]]:
    own = {job.id for job in jobs}
    flows = ((job.id, 0 if job.reads_reused else job.started_ms - KEEP_MS) for job in jobs if job.is_flow)
    holds = _Holds(flows, before_ms)
    async for page in _pages(query, folder):
        if batch := [
            files.Remove(f"{folder}/{each.name}", True, each.condition or None)
            for each in page
            if re.fullmatch("[0-9]{1,13}", each.name)
            and int(each.name) not in own
            and each.modified_ms < (since_ms := holds.since_ms(int(each.name)))
            and not await _is_stored(query, each.name)
            and not await _has_file_since(query, f"{folder}/{each.name}", since_ms)
        ]:
            yield batch


async def _old_logs(query: Read, folder: str) -> AsyncIterator[list[files.Remove]]:
    """Output is read through its task, so its copy expires with the task."""
    async for page in _pages(query, folder):
        names = [
            each.name for each in page if each.kind == "folder" and re.fullmatch("[0-9]{1,13}", each.name)
        ]
        if batch := [
            files.Remove(f"{folder}/{name}", True) for name in names if not await _is_stored(query, name)
        ]:
            yield batch


async def _unused_pinned(query: Read, folders: set[str], before_ms: int) -> AsyncIterator[list[files.Remove]]:
    """Files go one by one, so those staged again survive. A later round deletes the empty folder."""
    for folder in sorted(folders):
        async for page in _pages(query, folder):
            if not page:
                yield [files.Remove(folder)]
            elif old := [each for each in page if each.modified_ms < before_ms]:
                yield [files.Remove(f"{folder}/{each.name}", False, each.condition or None) for each in old]


async def _is_stored(query: Read, submission: str) -> bool:
    with suppress(NotFound, InvalidInput):
        return bool(await query(tasks.Show(submission)))
    return False


async def _has_file_since(query: Read, folder: str, since_ms: int) -> bool:
    after = ""
    with suppress(NotFound):
        while page := (await query(Walk(folder, after=after))).items:
            if any(each.modified_ms >= since_ms for each in page):
                return True
            after = page[-1].name
    return False


def _is_empty(path: str, db: sqlite3.Connection) -> bool:
    """Whether it is a folder without entries, and without a policy that would be deleted with it."""
    if (folder := tree.find(db, path).folder) is None:
        return False
    keep_ms = (folder.keep_ms or None) if path.split("/")[3:] == [LOGS_FOLDER] else folder.keep_ms
    return {folder.copies, keep_ms, folder.quota_bytes} == {None} and tree.is_empty(db, folder.number)


async def _pages(query: Read, folder: str) -> AsyncIterator[list[files.Entry]]:
    after: str | None = ""
    with suppress(NotFound, Conflict):  # The folder does not exist, or is a file.
        while after is not None:
            page = await query(files.List(folder, after))
            yield page.items
            after = page.next
