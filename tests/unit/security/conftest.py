"""An API on its own thread, for security tests that use blocking clients or external programs."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any, TypeVar

import pytest

from tests.unit.api.harness import Api

Value = TypeVar("Value")


class Served:
    """Serves `api` at `port` on a thread. Use `do` for any other access to `api`."""

    def __init__(self, folder: Path) -> None:
        self._begun, self._ended = threading.Event(), asyncio.Event()
        self._thread = threading.Thread(target=asyncio.run, args=(self._serve(folder),), name="api")
        self._thread.start()
        assert self._begun.wait(30)

    async def _serve(self, folder: Path) -> None:
        self._loop = asyncio.get_running_loop()
        async with Api(folder, keeps_files=True) as self.api:
            await self.api.hold_files()
            self.port = self.api.port
            self._begun.set()
            await self._ended.wait()

    def do(self, work: Callable[[Api], Coroutine[Any, Any, Value]]) -> Value:
        """Run `work` on the API's event loop, and return its result."""
        return asyncio.run_coroutine_threadsafe(work(self.api), self._loop).result(30)

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._ended.set)
        self._thread.join(30)
        assert not self._thread.is_alive()


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    """A served API, whose state invariants are checked at teardown."""
    made = Served(tmp_path_factory.mktemp("served"))
    yield made
    made.close()
