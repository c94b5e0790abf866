"""What an area works with: a new cluster, its client, a directory, and the trials that many areas share."""

from __future__ import annotations

import asyncio
import itertools
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from unittest.mock import patch

from msgspec.structs import replace

from bench.harness.figures import Row
from bench.harness.team import TEAM, TeamRaftos
from bench.survey.timing import Stopwatch, Trial, compare, deadline, expect
from raftos.client import AsyncClient, Client, TxnPut

QUICK_DIVISOR = 50
IN_FLIGHT = 64
TIMEOUT_S = 60
SETTLE_S = 1.0
"""New members are still starting their agents after the first write, which would slow the first row."""
VALUE = b"v" * 256
ONE = f"{TEAM}/one"
WARM = f"{TEAM}/warm"
KV_PUT = f"raftos kv put {TEAM}/key value"
TXN_KEYS = 100
"""As in `peers/etcd_load.go`."""


class Lab:
    """Commands run in `folder` as a team's member, and find the cluster through the environment."""

    def __init__(
        self, folder: Path, cluster: TeamRaftos, client: Client, admin: Client, *, is_quick: bool
    ) -> None:
        self.folder = folder
        self.cluster = cluster
        self.client = client
        self.admin = admin
        self._is_quick = is_quick
        self._member_pids = cluster.pids()
        self._numbers = itertools.count(1000)

    def size(self, full: int) -> int:
        """Return the size of an input: `full`, or a tiny one in a quick run."""
        return max(full // QUICK_DIVISOR, 2) if self._is_quick else full

    def sizes(self, small: int, large: int) -> list[int]:
        """Return the sizes of a small and a large input, or one tiny size in a quick run."""
        return [self.size(large)] if self._is_quick else [small, large]

    def name(self) -> str:
        """Return an unused name of the team for a key or a path. It is not a prefix of another."""
        return f"{TEAM}/n{next(self._numbers)}"

    def label(self) -> str:
        """Return an unused name of the team for a room, a service, a trigger or a task."""
        return self.name().replace("/", "--")

    def row(self, what: str, ours: Trial, peer: Trial) -> Row:
        return compare(what, (ours, peer), self._member_pids, 1 if self._is_quick else None)

    def bounded_row(self, what: str, ours: Trial, peer: Trial, *, rounds: int, max_ratio: float) -> Row:
        """Like `row`, with a bound. A first round only warms the caches."""
        row = compare(what, (ours, peer), self._member_pids, 1)
        if not self._is_quick:
            row = compare(what, (ours, peer), self._member_pids, rounds)
        return replace(row, wanted=max_ratio)

    def run(self, *lines: str, watch: Stopwatch | None = None, stdin: bytes = b"", code: int = 0) -> bytes:
        """Run command lines in order, without a shell, and return their output, which goes to a file."""
        output = self.folder / "stdout"
        with output.open("wb") as stdout, watch or nullcontext():
            for line in lines:
                pipe = subprocess.PIPE
                with (
                    subprocess.Popen(
                        shlex.split(line), stdin=pipe, stdout=stdout, stderr=pipe, cwd=self.folder
                    ) as process,
                    deadline(process),
                ):
                    _, errors = process.communicate(stdin)
                if process.returncode != code:
                    raise RuntimeError(f"`{line}` exited {process.returncode}: {errors.decode()}")
        return output.read_bytes()

    def prints(self, line: str, text: str | bytes, times: int = 1) -> Trial:
        """Return the trial of a command whose output must contain `text` this many times."""
        wanted = text.encode() if isinstance(text, str) else text
        return lambda watch: expect(self.run(line, watch=watch).count(wanted), times)

    def store_keys(self, count: int) -> str:
        """Write keys under a new prefix, and return it."""
        prefix = f"{self.name()}/"
        for first in range(0, count, TXN_KEYS):
            numbers = range(first, min(first + TXN_KEYS, count))
            self.client.kv.txn(writes=[TxnPut(f"{prefix}key-{number:012}", VALUE) for number in numbers])
        return prefix

    def count_keys(self, prefix: str) -> int:
        return sum(1 for _ in self.client.kv.list(prefix, keys_only=True))

    def puts(self, count: int) -> Trial:
        """Return the trial of one put after another: the yardstick for other writes."""

        def trial(watch: Stopwatch) -> None:
            prefix = self.name()
            with watch:
                for number in range(count):
                    self.client.kv.put(f"{prefix}/{number}", VALUE)
            expect(self.count_keys(prefix), count)

        return trial

    def concurrent_puts(self, count: int) -> Trial:
        def trial(watch: Stopwatch) -> None:
            prefix = self.name()
            concurrently(watch, count, lambda client, number: client.kv.put(f"{prefix}/{number}", VALUE))
            expect(self.count_keys(prefix), count)

        return trial

    def gets(self, count: int) -> Trial:
        """Return the trial of one get after another: the yardstick for other reads."""
        self.client.kv.put(ONE, VALUE)
        return returns(lambda: [self.client.kv.get(ONE).value for _ in range(count)], [VALUE] * count)


def returns(work: Callable[[], object], wanted: object) -> Trial:
    """Return the trial of a function that must return `wanted`."""

    def trial(watch: Stopwatch) -> None:
        with watch:
            found = work()
        expect(found, wanted)

    return trial


def concurrently(
    watch: Stopwatch,
    count: int,
    call: Callable[[AsyncClient, int], Awaitable[object]],
    in_flight: int = IN_FLIGHT,
) -> None:
    """Time `count` numbered calls through one connected `AsyncClient`."""
    numbers = iter(range(count))

    async def work(client: AsyncClient) -> None:
        for number in numbers:
            await call(client, number)

    async def main() -> None:
        async with AsyncClient(timeout_s=TIMEOUT_S) as client:
            await client.kv.put(WARM, "")
            with watch:
                await asyncio.gather(*(work(client) for _ in range(in_flight)))

    asyncio.run(main())


@contextmanager
def open_lab(folder: Path, *, agents: int, is_quick: bool) -> Iterator[Lab]:
    """Start a cluster in `folder`, and point this process and its children at it alone."""
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(("RAFTOS_", "AWS_"))
    }
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # Every command would compile its modules.
    environment |= {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "RESTIC_CACHE_DIR": str(folder / "restic-cache"),
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    with patch.dict(os.environ, environment, clear=True), closing(TeamRaftos(folder / "home")) as cluster:
        cluster.start("--etcd")
        cluster.add_agents(agents)
        os.environ["RAFTOS_HOME"] = str(cluster.home)
        (folder / TEAM).mkdir()
        endpoints = [node.endpoint for node in cluster.nodes()]
        admin_token = cluster.admin.cli("token", "show").strip()
        with Client(timeout_s=TIMEOUT_S) as client, Client(endpoints, token=admin_token) as admin:
            client.kv.put(WARM, "")
            time.sleep(SETTLE_S)
            yield Lab(folder, cluster, client, admin, is_quick=is_quick)
