"""Copies many files within the cluster."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Sequence

from raftos.client.core import Core
from raftos.client.files.trees import Item, batches
from raftos.state.domains.files import MAX_BUNDLED, CopiedMany, Copy, CopyItem, CopyMany, Written

FILES_IN_FLIGHT = 1_000
"""Enough to keep the members busy, and few enough that other clients' writes wait only briefly."""
QUICK_S = 0.25
"""Twice the work of a group that took this long still fits well into one attempt's timeout."""


def paced(items: Sequence[Item]) -> Iterator[Sequence[Item]]:
    """Yield groups that grow while the caller finishes them quickly, and otherwise shrink.

    A group travels as one request, so it shows no progress, and must be done within the client's timeout.
    """
    count = MAX_BUNDLED
    start = 0
    while start < len(items):
        began_s = time.monotonic()
        yield items[start : start + count]
        start += count
        is_quick = time.monotonic() - began_s < QUICK_S
        count = min(2 * count, FILES_IN_FLIGHT) if is_quick else max(count // 2, MAX_BUNDLED)


async def copy_files(core: Core, items: Sequence[CopyItem]) -> None:
    """Copy each file. An error leaves some of them copied. Raises NotFound, Conflict, LimitReached."""
    for group in paced(items):
        await asyncio.gather(*(_copy_batch(core, batch) for batch in batches(group, MAX_BUNDLED)))


async def _copy_batch(core: Core, items: Sequence[CopyItem]) -> None:
    copied = (await core.command(CopyMany(tuple(items)), CopiedMany)).count
    # The rest is rejected or costly, so a second batch would stop early too.
    await asyncio.gather(*(core.command(Copy(item.path, item.to), Written) for item in items[copied:]))
