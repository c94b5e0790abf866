"""The checks that need the plan and a host. They change nothing, and run before any change."""

import shutil
import socket
import time
from pathlib import Path

from .builds import BUILDS, unused_builds
from .inspection import query_state
from .model import Failure
from .mounts import device_of, nearest_existing
from .system import POLL_S, run
from .unit import Unit

RESOLVE_ATTEMPTS = 3
BUILD_BYTES = 240 << 20
"""A virtual environment with all dependencies."""


def floor_bytes(capacity_bytes: int) -> int:
    """Return the fixed part of a member's reserve, as `raftos/state/space.py` does."""
    return max(min(capacity_bytes // 8, 256 << 20), min(capacity_bytes // 20, 640 << 20))


def check_addresses(addresses: dict[str, str]) -> None:
    """Raise Failure unless this host resolves the `HOST:PORT` of each new member."""
    for host, address in addresses.items():
        name = address.rpartition(":")[0].strip("[]")
        if cause := _resolution_error(name):
            raise Failure(
                f"cannot resolve {name}, the address of the member on {host} ({cause}); set raftos_address "
                f"for {host} to a name or an IP address at which the other hosts reach it"
            )


def _resolution_error(name: str) -> str | None:
    for _ in range(RESOLVE_ATTEMPTS):
        try:
            socket.getaddrinfo(name, None)
        except (socket.gaierror, UnicodeError) as error:
            cause = str(error)
            time.sleep(POLL_S)
        else:
            return None
    return cause


def check_room(archive_bytes: int) -> None:
    """Raise Failure if a new build would take the space that this host's member needs to accept writes."""
    data = Unit("member").folder / "data"
    try:
        if device_of(data) != device_of(BUILDS):
            return
        disk = shutil.disk_usage(nearest_existing(data))
        free_bytes = disk.free + sum(map(_used_bytes, unused_builds()))
        reserve_bytes = floor_bytes(disk.total) + _snapshot_bytes(data)
    except (Failure, OSError):
        return  # A failed measurement does not show a lack of room.
    needed_bytes = BUILD_BYTES + 2 * archive_bytes  # The archive is uploaded, and then unpacked.
    if free_bytes < reserve_bytes + needed_bytes:
        raise Failure(
            f"a build needs {needed_bytes >> 20} MiB in {BUILDS} above the member's reserve of "
            f"{reserve_bytes >> 20} MiB, but only {free_bytes >> 20} MiB are free, counting unused builds; "
            "free space or enlarge the disk"
        )


def _used_bytes(directory: Path) -> int:
    return int(run("du", "--summarize", "--block-size=1", directory).stdout.split()[0])


def _snapshot_bytes(data: Path) -> int:
    """Return the room for the member's next snapshot: a copy of the live pages, and its compressed form."""
    live_bytes = query_state(
        data / "state/state.sqlite3",
        "SELECT (page_count - freelist_count) * page_size "
        "FROM pragma_page_count, pragma_freelist_count, pragma_page_size",
    )
    listed = run("find", data / "snapshots", "-type", "f", "-printf", "%s\n", check=False).stdout
    return live_bytes + min(live_bytes, max(map(int, listed.split()), default=live_bytes))
