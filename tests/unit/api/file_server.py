"""Runs a scenario against one member that stores files on a real disk."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from pathlib import Path

from raftos.chunks.content import CHUNK_BYTES
from tests.unit.api.harness import Api

URL = "/v1/files/content"
LONG = random.Random(5).randbytes(2 * CHUNK_BYTES + 12_345)


def run(directory: Path, scenario: Callable[[Api], Awaitable[None]]) -> None:
    """Run a scenario against a member that is the only replica of every placement group."""

    async def main() -> None:
        async with Api(directory, keeps_files=True) as api:
            await api.hold_files()
            await scenario(api)

    asyncio.run(main())
