"""Runs uv on the client, and caches what it resolved. Blocks."""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from raftos.client.files.staging import Staging
from raftos.common.home import home
from raftos.errors import InvalidInput, RaftosError, needs_extra
from raftos.launcher.unused import evict_files

LOCK_S = 600
UNUSED_S = 365 * 86_400
"""Long, because a lock that is resolved again can have other versions."""
OLDEST_PYTHON = "3.11"
_INDEX_STRATEGY_HINT = ' For a project, write `index-strategy = "unsafe-best-match"` into its uv.toml.'
"""uv suggests an option that raftos does not have. The nodes read that file too."""
_TRACEBACK = re.compile(r"(?m)^( *)Traceback \(most recent call last\):\n(\1 .*\n)*")


def resolve_once(key: tuple[object, ...], resolve: Callable[[Path], bytes]) -> bytes:
    """Call `resolve` with an empty directory, once for each key and index."""
    if content := read_resolved(key):
        return content
    import tempfile

    with tempfile.TemporaryDirectory() as directory:
        resolved = resolve(Path(directory))
    store_resolved(key, resolved)
    return resolved


def read_resolved(key: tuple[object, ...]) -> bytes | None:
    """Return what was last stored for this key and index."""
    cached = _file_of(key)
    with suppress(FileNotFoundError):
        # Versions before 0.7.0 did not sync it, so a power cut may have left it empty or with zeros.
        if (content := cached.read_bytes()) and b"\0" not in content:
            with suppress(OSError):  # The home may be read-only.
                cached.touch()
            return content
    return None


def store_resolved(key: tuple[object, ...], resolved: bytes) -> None:
    cached = _file_of(key)
    home().mkdir(mode=0o700, parents=True, exist_ok=True)
    cached.parent.mkdir(exist_ok=True)
    with suppress(OSError):
        evict_files(cached.parent, UNUSED_S)
    with closing(Staging()) as staging:
        with staging.open(cached) as file:
            file.write(resolved)
        staging.commit()


def _file_of(key: tuple[object, ...]) -> Path:
    settings = sorted((name, value) for name, value in os.environ.items() if name.startswith("UV_"))
    return home() / "job-locks" / hashlib.sha256(repr((*key, settings)).encode()).hexdigest()


def find_uv() -> str | None:
    return shutil.which("uv", path=_search_path())


def run_uv(
    subject: Path,
    directory: Path | None,
    *arguments: str | Path,
    quiet: bool = True,
    env: dict[str, str] | None = None,
) -> str:
    """Return uv's output. Errors name `subject`. Raises InvalidInput."""
    from raftos.client.process_tree import run_command

    if (uv := find_uv()) is None:
        raise InvalidInput(f"{subject} has dependencies, which need uv, so it {needs_extra('jobs')}")
    flags = ["--quiet"] if quiet else []
    try:
        done = run_command(
            [uv, *flags, "--color", "never", *arguments],
            env={"UV_PYTHON_DOWNLOADS": "never", **os.environ, **(env or {}), "PATH": _search_path()},
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, encoding="utf-8",
            cwd=directory, timeout_s=LOCK_S,
        )  # fmt: skip
        done.check_returncode()
        return str(done.stdout)
    except subprocess.CalledProcessError as error:
        message = " ".join(_TRACEBACK.sub("", error.stderr).split())
        if "--index-strategy" in message:
            message += _INDEX_STRATEGY_HINT
        raise InvalidInput(f"cannot resolve the dependencies of {subject}: {message}") from error
    except subprocess.TimeoutExpired as error:
        raise RaftosError(f"uv did not resolve the dependencies of {subject} within {LOCK_S} s") from error


def _search_path() -> str:
    return f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', os.defpath)}"
