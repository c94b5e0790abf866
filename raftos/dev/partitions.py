"""The partitions of a dev cluster, which are stored in its directory for its daemons to enforce."""

from __future__ import annotations

import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from raftos.common.durable import write_json
from raftos.errors import InvalidInput

FILE = "partitions.json"


class Partition(msgspec.Struct, frozen=True):
    """Two groups of nodes, by name, between which no traffic passes."""

    group: tuple[str, ...]
    other: tuple[str, ...] | None = None
    """None means all other nodes, including those that are added later."""

    def validate(self, names: Sequence[str]) -> None:
        """Raise InvalidInput unless this divides the nodes with these names."""
        first, second = self.sides(names)
        if both := [name for name in first if name in second]:
            raise InvalidInput(f"both groups contain {', '.join(both)}; a node can be on only one side")
        if not first or not second:
            raise InvalidInput(f"a partition needs a node on each side; this cluster has {', '.join(names)}")

    def separates(self, first: str, second: str) -> bool:
        if first in self.group:
            return self._is_opposite(second)
        return second in self.group and self._is_opposite(first)

    def sides(self, names: Sequence[str]) -> tuple[list[str], list[str]]:
        return [name for name in names if name in self.group], list(filter(self._is_opposite, names))

    def describe(self, names: Sequence[str]) -> str:
        """For example, `n1 | n2, n3`."""
        return " | ".join(", ".join(side) for side in self.sides(names))

    def _is_opposite(self, name: str) -> bool:
        return name not in self.group if self.other is None else name in self.other


def are_separated(partitions: Iterable[Partition], first: str, second: str) -> bool:
    return any(each.separates(first, second) for each in partitions)


def load(directory: Path) -> list[Partition]:
    """Raises InvalidInput for a corrupt file."""
    try:
        return msgspec.json.decode((directory / FILE).read_bytes(), type=list[Partition])
    except FileNotFoundError:
        return []
    except msgspec.MsgspecError as error:
        raise InvalidInput(f"cannot read {directory / FILE}: {error}; run `raftos dev heal`") from error


def save(directory: Path, partitions: Sequence[Partition]) -> None:
    if partitions:
        write_json(directory / FILE, partitions)
    else:
        (directory / FILE).unlink(missing_ok=True)


def control_address(pid: int, directory: Path) -> str:
    """A daemon's abstract socket. A connection carries no data: it only makes the daemon reload the file."""
    return f"\0raftos-dev-{directory.stat().st_ino}-{pid}"


def notify(pid: int, directory: Path, timeout_s: float) -> bool:
    """Make a daemon apply the saved partitions, and wait for it unless `timeout_s` is 0. False on a timeout.

    A daemon that does not listen yet has no connections, and one with a full backlog is already notified.
    """
    with socket.socket(socket.AF_UNIX) as connection, suppress(ConnectionError, BlockingIOError):
        connection.settimeout(timeout_s)
        try:
            connection.connect(control_address(pid, directory))
            connection.recv(1)
        except TimeoutError:
            return False
    return True
