"""The order of the inputs' modification times, by which `make` decides what to rebuild. Blocks.

It stays out of the manifest, so that a fresh checkout of the same contents is the same job.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress

import msgspec

from raftos.launcher import layout


class InputTimes:
    """Collects modification times by path in the task's tree. The last one added for a path counts."""

    def __init__(self) -> None:
        self._times_ns: dict[str, int] = {}

    def add(self, files: Iterable[tuple[str, str]], *, prefix: str = "", follow_links: bool) -> None:
        """Record each pair of a name and its local path, and the directories in that name."""
        directories: set[str] = set()
        for name, path in files:
            with suppress(FileNotFoundError):  # The client has generated it, so it counts as new.
                self._times_ns[prefix + name] = os.stat(path, follow_symlinks=follow_links).st_mtime_ns  # noqa: PTH116
                self._add_directories(name, path, prefix, directories)

    def _add_directories(self, name: str, path: str, prefix: str, known: set[str]) -> None:
        while True:
            name = name.rpartition("/")[0]
            if not name or name in known:
                return
            known.add(name)
            path = os.path.dirname(path)  # noqa: PTH120 - Path objects would double the time
            self._times_ns[prefix + name] = os.stat(path).st_mtime_ns  # noqa: PTH116

    def encode(self, shards: Sequence[Collection[str]]) -> tuple[bytes, dict[str, bytes]]:
        """Return a `layout.Order`, and its shards by hash. `shards` has the paths that each one gets."""
        newest_first = sorted(set(self._times_ns.values()), reverse=True)
        ranks = {time_ns: rank for rank, time_ns in enumerate(newest_first, 1)}
        ages = {name: ranks[time_ns] for name, time_ns in self._times_ns.items()}
        if len(shards) < 2:  # A single shard is not worth a request of its own.
            shards = []
        encoded = [_encode({name: ages[name] for name in names if name in ages}) for names in shards]
        hashes = [hashlib.sha256(each).hexdigest() for each in encoded]
        in_shards = set[str]().union(*shards)
        shared = {name: age for name, age in ages.items() if name not in in_shards}
        return _encode(layout.Order(ages=shared, shards=hashes)), dict(zip(hashes, encoded, strict=True))


def is_order(content: bytes) -> bool:
    """Whether a file is a `layout.Order` or one of its shards, and cannot also be read as something else."""
    try:
        fields = msgspec.json.decode(content, type=dict[str, int | list[str] | dict[str, int]])
    except msgspec.DecodeError:
        return False
    return fields.keys() == {"ages", "shards"} or all(isinstance(age, int) for age in fields.values())


def _encode(value: Mapping[str, object]) -> bytes:
    return msgspec.json.encode(value, order="sorted")
