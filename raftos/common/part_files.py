"""Names the temporary files of downloads, so that those of a killed process can be recognized and deleted.

A name is `.raftos-SCOPE-PID-RANDOM.part`. The scope identifies the boot and the PID namespace, because hosts
and containers may share a directory. A file of another scope is abandoned once it has not changed for a day.
"""

from __future__ import annotations

import os
import re
import time
import zlib
from contextlib import suppress
from functools import cache, lru_cache
from pathlib import Path

from raftos.common.system import read_boot_id

ABANDONED_S = 86_400
PART_NAME = re.compile(r"\.raftos-([0-9a-f]{8})-([0-9]{1,10})-[0-9a-f]{16}\.part")
_UNKNOWN_SCOPE = "00000000"


def new_part(target: Path) -> Path:
    """Return an unused path beside `target`. The first call for a directory deletes its abandoned files."""
    _delete_abandoned(target.parent)
    return target.with_name(f".raftos-{_scope()}-{os.getpid()}-{os.urandom(8).hex()}.part")


@cache
def _scope() -> str:
    with suppress(OSError):
        if Path("/proc/self").readlink().name == str(os.getpid()):
            boot = read_boot_id().encode()
            namespace = bytes(Path("/proc/self/ns/pid").readlink())
            return f"{zlib.crc32(boot + namespace):08x}"
    return _UNKNOWN_SCOPE


@lru_cache(4096)
def _delete_abandoned(directory: Path) -> None:
    with suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            if PART_NAME.fullmatch(entry.name):
                delete_if_abandoned(Path(entry))


def delete_if_abandoned(part: Path) -> bool:
    """Delete a temporary file if its process has died. Returns whether it did."""
    name = PART_NAME.fullmatch(part.name)
    with suppress(OSError):
        if name and _is_abandoned(part.lstat(), *name.groups()):
            part.unlink()
            return True
    return False


def _is_abandoned(status: os.stat_result, scope: str, pid: str) -> bool:
    # /proc may hide the processes of other users.
    if scope == _scope() != _UNKNOWN_SCOPE and Path("/proc/self").stat().st_uid in {0, status.st_uid}:
        return not Path("/proc", pid).exists()
    return time.time() - max(status.st_ctime, status.st_mtime) > ABANDONED_S
