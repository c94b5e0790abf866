"""Copies many files within the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from raftos.client.core import Core
from raftos.client.files.trees import batches
from raftos.errors import NotEnabled
from raftos.state.domains.files import MAX_BUNDLED, CopiedMany, Copy, CopyItem, CopyMany, Written

FILES_IN_FLIGHT = 1_000
"""Enough to keep the members busy, and few enough that other clients' writes wait only briefly."""


async def copy_files(core: Core, items: Sequence[CopyItem]) -> None:
    """Copy each file. An error leaves some of them copied. Raises NotFound, Conflict, LimitReached."""
    for group in batches(items, FILES_IN_FLIGHT):
        await asyncio.gather(*(_copy_batch(core, batch) for batch in batches(group, MAX_BUNDLED)))


async def _copy_batch(core: Core, items: Sequence[CopyItem]) -> None:
    try:
        copied = (await core.command(CopyMany(tuple(items)), CopiedMany)).count
    except NotEnabled:  # A rolling upgrade is in progress.
        copied = 0
    # The rest is rejected or costly, so a second batch would stop early too.
    await asyncio.gather(*(core.command(Copy(item.path, item.to), Written) for item in items[copied:]))
