"""Backs up, compacts, joins and restores one member with a large state, under light writes."""

from __future__ import annotations

import shutil
import tempfile
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing, suppress
from pathlib import Path

import psutil

from bench.harness.large_state import Shape, built_rows, start_with, state_file
from bench.harness.raftos_cluster import Raftos
from raftos import Client

HEAD = (
    "| state | GiB | operation | s | s per GiB | member, MiB | client, MiB | disk, GiB | longest write, s |\n"
    + "|---" * 9
    + "|"
)
SAMPLE_S = 0.25
WRITE_PAUSE_S = 0.05
WRITE_TIMEOUT_S = 540.0
"""The writes of a single member wait while it is compacted."""


class Peaks:
    """The memory of the largest member and client process, and the space in use on the whole filesystem."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.member_bytes = 0
        self.client_bytes = 0
        self.disk_bytes = 0

    def sample(self) -> None:
        self.disk_bytes = max(self.disk_bytes, shutil.disk_usage(self._folder).used)
        children = psutil.Process().children(recursive=True)
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if f" --config {self._folder}" in " ".join(process.cmdline()):
                    self.member_bytes = max(self.member_bytes, process.memory_info().rss)
                elif process in children:
                    self.client_bytes = max(self.client_bytes, process.memory_info().rss)


def longest_write_s(client: Client, until: Future[str]) -> float:
    longest_s = 0.0
    while not wait([until], WRITE_PAUSE_S).done:
        began_s = time.monotonic()
        client.kv.put("light", b"x")
        longest_s = max(longest_s, time.monotonic() - began_s)
    return longest_s


class Trial:
    """Prints a row as each operation ends. Raises after a failed command or write, and if rows differ."""

    def __init__(self, folder: Path, shape: Shape) -> None:
        self._folder = folder
        self._shape = shape
        self._used_bytes = shutil.disk_usage(folder).used
        self._size_gib = 0.0

    def run(self) -> None:
        target = str(self._folder / "backup")
        with closing(Raftos(self._folder / "home")) as cluster:
            start_with(cluster, self._shape)
            self._size_gib = state_file(cluster).stat().st_size / 2**30
            rows = built_rows(state_file(cluster))
            token = cluster.cli("token", "show").strip()
            with Client([cluster.nodes()[0].endpoint], token=token, timeout_s=WRITE_TIMEOUT_S) as writer:
                self._measure("backup", cluster, writer, "backup", "create", target)
                self._measure("compaction", cluster, writer, "node", "compact")
                self._measure("join", cluster, writer, "dev", "add")
                if [each.role for each in writer.members.show().items] != ["voter"] * 2:
                    raise RuntimeError("the new member has not become a voter")
            self._require_rows(state_file(cluster, "n2"), rows)
            cluster.cli("dev", "stop", "--purge")
            self._measure("restore", cluster, None, "backup", "restore", target, "--nodes", "1", "--detach")
            self._require_rows(state_file(cluster), rows)
        print(f"| {self._shape} | | the joined and the restored rows are equal {'| ' * 6}|", flush=True)

    def _require_rows(self, state: Path, expected: tuple[int, str]) -> None:
        if (found := built_rows(state)) != (self._shape.keys, expected[1]):
            raise RuntimeError(f"{state} has the rows {found}, expected {expected}")

    def _measure(self, name: str, cluster: Raftos, writer: Client | None, *command: str) -> None:
        peaks = Peaks(self._folder)
        began_s = time.monotonic()
        with ThreadPoolExecutor() as threads:
            running = threads.submit(cluster.cli, *command)
            writing = threads.submit(longest_write_s, writer, running) if writer else None
            while not wait([running], SAMPLE_S).done:
                peaks.sample()
            took_s = time.monotonic() - began_s
        running.result()
        cells = (
            str(self._shape),
            f"{self._size_gib:.2f}",
            name,
            f"{took_s:.0f}",
            f"{took_s / self._size_gib:.1f}",
            f"{peaks.member_bytes / 2**20:.0f}",
            f"{peaks.client_bytes / 2**20:.0f}",
            f"{(peaks.disk_bytes - self._used_bytes) / 2**30:.1f}",
            f"{writing.result():.2f}" if writing else "",
        )
        print("|", " | ".join(cells), "|", flush=True)


def shape(text: str) -> Shape:
    """`7.5GiB` in values of 1 MiB, or a number of keys with values of 100 bytes. Raises ValueError."""
    found = (
        Shape(round(1024 * float(text.removesuffix("GiB"))), 2**20)
        if text.endswith("GiB")
        else Shape(int(text), 100)
    )
    if found.keys < 1:
        raise ValueError(text)
    return found


def run(shapes: list[Shape]) -> None:
    print(HEAD, flush=True)
    for each in shapes:
        with tempfile.TemporaryDirectory(prefix="raftos-envelope-") as folder:
            Trial(Path(folder), each).run()
