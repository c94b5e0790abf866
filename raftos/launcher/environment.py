"""Cached virtual environments, one per lock and system user, installed by uv.

A task holds a shared lock on its environment while it runs, so eviction skips those in use.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftos.launcher.api import JobError
from raftos.launcher.files import StagedFiles
from raftos.launcher.layout import UV_VARIABLE, FileTable

UNUSED_S = 14 * 86_400
INSTALL_S = 3_600


@contextmanager
def virtual_environment(staged: StagedFiles, table: FileTable) -> Iterator[Path]:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "raftos" / "jobs"
    entry = cache / hashlib.sha256(json.dumps(table).encode()).hexdigest()[:32]
    entry.mkdir(parents=True, exist_ok=True)
    with (entry / "in-use").open("w") as in_use:
        fcntl.flock(in_use, fcntl.LOCK_SH)
        with (entry / "installing").open("w") as installing:
            fcntl.flock(installing, fcntl.LOCK_EX)
            if not ((entry / "ready").exists() and (entry / "venv/bin/python3").exists()):
                evict_unused(cache)
                staged.extract(table, entry)
                _install(entry)
            (entry / "ready").touch()
        yield entry / "venv"


def _install(entry: Path) -> None:
    (entry / "ready").unlink(missing_ok=True)
    done = subprocess.run(
        [os.environ.get(UV_VARIABLE, "uv"), "sync", "--quiet", "--frozen", "--active", "--script", "env.py"],
        env={"UV_PYTHON_DOWNLOADS": "never", **os.environ, "VIRTUAL_ENV": str(entry / "venv")},
        cwd=entry,
        capture_output=True,
        text=True,
        timeout=INSTALL_S,
        check=False,
    )
    if done.returncode:
        raise JobError(f"cannot install the dependencies: {' '.join(done.stderr.split())}")


def evict_unused(cache: Path) -> None:
    """Delete old environments. Their lock files stay, because another task may have them open."""
    import shutil

    for ready in cache.glob("*/ready"):
        with suppress(BlockingIOError, FileNotFoundError), ready.with_name("in-use").open("w") as in_use:
            fcntl.flock(in_use, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if time.time() - ready.stat().st_mtime > UNUSED_S:
                ready.unlink()
                shutil.rmtree(ready.with_name("venv"))
