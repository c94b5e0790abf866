"""Plans the deletions that the lifecycle rules of S3 buckets ask for.

`files.expire_file` checks the rule and the age again, so a file that is replaced after the scan survives.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

from raftos.errors import NotFound
from raftos.state.command import Command, Query
from raftos.state.domains import files

INTERVAL_S = 3_600.0

Read = Callable[[Query], Awaitable[Any]]


async def plan(
    query: Read, wall_ms: int, buckets: Mapping[str, files.BucketRules]
) -> AsyncIterator[list[Command]]:
    """Yield batches of commands, which may be empty. `buckets` has the rules by path."""
    for path, rules in buckets.items():
        for rule in (each for each in rules.lifecycle if each.enabled):
            if rule.days:
                async for found in _files(query, path, rule.prefix):
                    old = (each for each in found if files.expires_ms(each.modified_ms, rule.days) <= wall_ms)
                    yield [files.ExpireFile(f"{path}/{each.name}") for each in old if each.version]
            if days := rule.abort_days:
                async for uploads in _uploads(query, f"{path}/{rule.prefix}"):
                    stale = (each for each in uploads if files.expires_ms(each.began_ms, days) <= wall_ms)
                    yield [files.Abandon(each.upload) for each in stale]


async def _files(query: Read, path: str, prefix: str) -> AsyncIterator[list[files.Found]]:
    after = ""
    with suppress(NotFound):  # The bucket was deleted during the scan.
        while page := (await query(files.Walk(path, prefix, after))).items:
            yield page
            after = page[-1].name


async def _uploads(query: Read, prefix: str) -> AsyncIterator[list[files.BegunFile]]:
    after, content = "", 0
    while page := (await query(files.Uploads(prefix, after, content))).items:
        yield page
        after, content = page[-1].path, page[-1].content
