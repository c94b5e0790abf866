"""Plans the deletion of jobs' old staged files, outputs and logs.

Age counts back from the oldest job of the same user that the cluster still stores, and a client refreshes
the files that it reuses. So a job that can still run or be retried keeps its files. File times are wall-clock
times; what a wrong clock deletes early can be restored like any deleted file.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from itertools import chain
from typing import Any

from raftos.errors import Conflict, NotFound
from raftos.launcher.layout import JOBS_FOLDER
from raftos.state.command import MAX_ROWS, Query
from raftos.state.domains import files, tasks
from raftos.state.domains.services import queries as service_queries
from raftos.state.domains.tasks import queries as task_queries
from raftos.state.domains.tasks.summaries import ListSubmissions
from raftos.state.domains.triggers import queries as trigger_queries

KEEP_MS = 7 * 86_400_000
INTERVAL_S = 3_600.0
_ROOT = re.compile(f"({re.escape(JOBS_FOLDER)}/[^/]+)/staged/")
_PINNED = re.compile("pinned-[0-9a-f]{16}")

Read = Callable[[Query], Awaitable[Any]]


def pinned_in_use(db: sqlite3.Connection) -> set[str]:
    """The folders that a trigger, a kept service version or a stored task refers to."""
    domains = (trigger_queries, service_queries, task_queries)
    specs = chain.from_iterable(domain.specs_containing(db, b"/pinned-") for domain in domains)
    return {path.rpartition("/")[0] for spec in specs for path in spec.argv[1:2]}


async def plan(query: Read, wall_ms: int, in_use: set[str]) -> AsyncIterator[list[files.Remove]]:
    """Yield batches of deletions. A staged file is deleted only at the version that was seen."""
    roots = [f"{JOBS_FOLDER}/{each.name}" async for page in _pages(query, JOBS_FOLDER) for each in page]
    oldest = await _oldest_jobs(query) if roots else {}
    for root in roots:
        async for batch in _unused_pinned(query, root, wall_ms - KEEP_MS, in_use):
            yield batch
        since_ms = await _created_ms(query, oldest[root]) if root in oldest else wall_ms
        if since_ms is None:  # That job has just expired; the next round finds the oldest again.
            continue
        for folder in ("staged", "runs"):
            async for page in _pages(query, f"{root}/{folder}"):
                if batch := [
                    files.Remove(f"{root}/{folder}/{each.name}", folder == "runs", each.version or None)
                    for each in page
                    if each.modified_ms < since_ms - KEEP_MS
                    and await _is_disposable(query, folder, each.name)
                ]:
                    yield batch


async def _unused_pinned(
    query: Read, root: str, before_ms: int, in_use: set[str]
) -> AsyncIterator[list[files.Remove]]:
    """Files go one by one, so those staged again survive. A later round deletes the empty folder."""
    found = {
        f"{root}/{each.name}"
        async for page in _pages(query, root)
        for each in page
        if _PINNED.fullmatch(each.name)
    }
    for folder in sorted(found - in_use):
        async for page in _pages(query, folder):
            if not page:
                yield [files.Remove(folder)]
            elif old := [each for each in page if each.modified_ms < before_ms]:
                yield [files.Remove(f"{folder}/{each.name}", False, each.version or None) for each in old]


async def _is_disposable(query: Read, folder: str, name: str) -> bool:
    if folder == "staged":
        return bool(re.fullmatch("[0-9a-f]{64}", name))
    return bool(re.fullmatch("[0-9]{1,12}", name)) and await _created_ms(query, name) is None


async def _created_ms(query: Read, submission: str) -> int | None:
    with suppress(NotFound):
        return int((await query(tasks.Show(submission))).created_ms)
    return None


async def _oldest_jobs(query: Read) -> dict[str, str]:
    """The first stored submission that uses each user's staged files."""
    oldest, cursor = {}, None
    while True:
        page = await query(ListSubmissions(search="/staged/", limit=MAX_ROWS, cursor=cursor))
        for row in page.items:
            if found := _ROOT.search(row.command.replace("'\"'\"'", "'")):  # The command is shell-quoted.
                oldest[found[1]] = row.id
        if (cursor := page.cursor) is None:
            return oldest


async def _pages(query: Read, folder: str) -> AsyncIterator[list[files.Entry]]:
    after: str | None = ""
    with suppress(NotFound, Conflict):  # The folder does not exist, or is a file.
        while after is not None:
            page = await query(files.List(folder, after))
            yield page.items
            after = page.next
