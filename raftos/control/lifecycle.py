"""Plans the deletions that the lifecycle rules of S3 buckets ask for.

Ages are measured in cluster time. The wall clock only tells when it is midnight, so it moves an expiry by
less than a day. `files.expire_file` checks the rule and the age again, so a replaced file survives.
"""

from __future__ import annotations

import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from raftos.errors import NotFound
from raftos.state.command import MAX_ROWS, Command
from raftos.state.domains import files
from raftos.state.domains.files.buckets import all_rules, uploads_before
from raftos.state.domains.files.walk import walk_visible

INTERVAL_S = 3_600.0

Read = Callable[[Callable[[sqlite3.Connection], Any]], Awaitable[tuple[int, Any]]]


async def plan(read: Read, now_ms: int, ahead_ms: int) -> AsyncIterator[list[Command]]:
    """Yield batches of commands, which may be empty. The wall clock shows `now_ms + ahead_ms`."""
    midnight_ms = now_ms - (now_ms + ahead_ms) % files.DAY_MS
    _, buckets = await read(all_rules)
    for path, rules in buckets.items():
        for rule in (each for each in rules.lifecycle if each.enabled):
            if days := rule.days:
                async for found in _files(read, path, rule.prefix):
                    old = (each for each in found if each.modified_ms < midnight_ms - days * files.DAY_MS)
                    yield [files.ExpireFile(f"{path}/{each.name}") for each in old if each.version]
            if days := rule.abort_days:
                before_ms = midnight_ms - days * files.DAY_MS
                _, stale = await read(
                    partial(uploads_before, prefix=f"{path}/{rule.prefix}", time_ms=before_ms)
                )
                for start in range(0, len(stale), MAX_ROWS):
                    yield [files.Abandon(each) for each in stale[start : start + MAX_ROWS]]


async def _files(read: Read, path: str, prefix: str) -> AsyncIterator[list[files.Found]]:
    after = ""
    walk = partial(walk_visible, visible=lambda _name: True, in_cluster_time=True)
    with suppress(NotFound):  # The bucket was deleted during the scan.
        while page := (await read(partial(walk, query=files.Walk(path, prefix, after))))[1].items:
            yield page
            after = page[-1].name
