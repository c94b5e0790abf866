"""Injects disk and clock faults into real daemons by compiling and preloading `shim.c`.

    `cluster.of(member)`    controls that member's faults, which last until `heal`
    `cluster.spawn(...)`    starts a daemon with the library in LD_PRELOAD

The daemon itself is unmodified. Needs gcc, which CI has.
"""

from __future__ import annotations

import errno
import os
import shutil
import struct
import subprocess
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

from raftos.dev.cluster import Member
from tests.cluster.harness.daemons import Cluster

SOURCE = Path(__file__).with_name("shim.c")
NEEDED = "needs gcc to compile tests/cluster/harness/shim.c: apt-get install gcc libc6-dev"
_FAULTS = ("clock_ahead_s", "sync_errno", "sync_delay_ms", "write_errno", "range_delay_ms", "holds_steps")
_FIELDS = (*_FAULTS, "steps", "syncs", "writes", "clock_reads")
_FIELD = struct.Struct("q")
HOUR_S = 3600


@cache
def compiler() -> str | None:
    return shutil.which("gcc") or shutil.which((sysconfig.get_config_var("CC") or "cc").split()[0])


def compiled(folder: Path) -> Path:
    """Compile the shim into `folder` and return its path. Without a compiler, skip the test, or fail in
    CI.
    """
    found = compiler()
    if found is None and "CI" not in os.environ:
        pytest.skip(NEEDED)
    assert found is not None, NEEDED
    library = folder / "shim.so"
    command = [found, "-shared", "-fPIC", "-O1", "-Wall", "-Werror", "-o", str(library), str(SOURCE), "-ldl"]
    subprocess.run(command, check=True, capture_output=True)
    return library


class Shim:
    """The fault settings and counters of one member, in a control file that its daemon has mapped."""

    def __init__(self, file: Path, folder: Path, library: Path) -> None:
        self._file = file
        file.write_bytes(bytes(_FIELD.size * len(_FIELDS)))
        self.environment = {
            "LD_PRELOAD": str(library),
            "RAFTOS_TEST_CONTROL": str(file),
            "RAFTOS_TEST_FOLDER": str(folder),
        }

    def heal(self) -> None:
        for name in _FAULTS:
            self._set(name, 0)

    def fail_syncs(self, number: int = errno.EIO) -> None:
        self._set("sync_errno", number)

    def delay_syncs(self, milliseconds: int) -> None:
        self._set("sync_delay_ms", milliseconds)

    def delay_ranges(self, milliseconds: int) -> None:
        """Delay each `sync_file_range` that waits for the disk."""
        self._set("range_delay_ms", milliseconds)

    def hold_steps(self) -> None:
        """Stop a checkpoint in steps after it has moved pages, and before it writes them back."""
        self._set("holds_steps", 1)

    def fail_writes(self, number: int) -> None:
        self._set("write_errno", number)

    def set_clock_ahead(self, seconds: int) -> None:
        """Shift the wall clock, but not the monotonic clock; a negative value sets it back."""
        self._set("clock_ahead_s", seconds)

    def count(self, name: str) -> int:
        """Return a counter: intercepted checkpoint `steps`, `syncs` or `clock_reads`, or failed `writes`."""
        with self._file.open("rb") as file:
            file.seek(_FIELD.size * _FIELDS.index(name))
            (value,) = _FIELD.unpack(file.read(_FIELD.size))
        return int(value)

    def _set(self, name: str, value: int) -> None:
        with self._file.open("r+b", buffering=0) as file:
            file.seek(_FIELD.size * _FIELDS.index(name))
            file.write(_FIELD.pack(value))


class ShimmedCluster(Cluster):
    """A cluster of which every daemon is started with the shim."""

    def __init__(self, directory: Path, part: str = "") -> None:
        super().__init__(directory)
        library = compiled(directory)
        self.shims = {
            member.name: Shim(
                directory / f"{member.name}.control", self.dev.home(member).data / part, library
            )
            for member in self.members
        }

    def of(self, member: Member) -> Shim:
        return self.shims[member.name]

    def spawn(self, *members: Member) -> None:
        for member in members or self.members:
            with pytest.MonkeyPatch.context() as patch:
                for name, value in self.of(member).environment.items():
                    patch.setenv(name, value)
                self.dev.spawn(member)


@contextmanager
def shimmed_cluster(directory: Path, part: str = "") -> Iterator[ShimmedCluster]:
    """Yield three unstarted members with the shim. On exit, check their logs and kill them.

    Disk faults apply to each member's data directory, or to its subdirectory `part`.
    """
    cluster = ShimmedCluster(directory, part)
    try:
        yield cluster
        cluster.check_logs()
    finally:
        cluster.close()


@contextmanager
def cluster_after_outage(directory: Path) -> Iterator[Cluster]:
    """Three ready members whose cluster time lags by an hour, as if they had been stopped for that long."""
    with shimmed_cluster(directory) as cluster:
        for member in cluster.members:
            cluster.of(member).set_clock_ahead(-HOUR_S)
        cluster.start()
        cluster.settle()
        for member in cluster.members:
            cluster.of(member).heal()
        yield cluster
