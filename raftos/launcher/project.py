"""Recreates a project's tree. Its files are cached by hash, so a node downloads only those that changed."""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from pathlib import Path

from raftos.launcher.environment import cache_directory
from raftos.launcher.eviction import evict_files
from raftos.launcher.files import StagedFiles
from raftos.launcher.layout import FileTable, Project

MAX_CACHED_BYTES = 16 << 20


def extract_project(staged: StagedFiles, project: Project, work: Path) -> None:
    """Add the files and links that `work` does not have yet: inputs take precedence."""
    cache = cache_directory("files")
    missing: FileTable = {}
    for directory in {name.rpartition("/")[0] for name in project["files"]}:
        (work / directory).mkdir(parents=True, exist_ok=True)
    for name, (sha256, is_executable) in project["files"].items():
        if not _copy_cached(f"{cache}/{sha256}", f"{work}/{name}", 0o755 if is_executable else 0o644):
            missing[name] = (sha256, is_executable)
    staged.extract(missing, work)
    if missing:
        with suppress(OSError):  # The job does not depend on the cache.
            _update_cache(cache, missing, work)
    for name, target in project["links"].items():
        (work / name).parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):
            (work / name).symlink_to(target)


def link_files(source: Path, target: Path) -> Path:
    """Make the secret files visible in `target`, and return it. They stay where the supervisor put them."""
    import shutil

    return shutil.copytree(source, target, copy_function=os.symlink)


def _copy_cached(cached: str, target: str, mode: int) -> bool:
    """Whether the target exists now. Paths are strings, because Path objects would double the time."""
    try:
        with open(cached, "rb", buffering=0) as source:  # noqa: PTH123
            content = source.readall()
            os.utime(source.fileno())
    except OSError:
        return os.path.lexists(target)
    if not cached.endswith(hashlib.sha256(content).hexdigest()):  # Damaged, or still being written.
        return os.path.lexists(target)
    with suppress(FileExistsError), open(target, "xb") as file:  # noqa: PTH123
        file.write(content)
        os.fchmod(file.fileno(), mode)
    return True


def _update_cache(cache: Path, table: FileTable, work: Path) -> None:
    evict_files(cache)
    for name, (sha256, _) in table.items():
        if (work / name).stat().st_size <= MAX_CACHED_BYTES:
            (cache / sha256).write_bytes((work / name).read_bytes())
