"""Compares a stored file with one of its older versions or with a local file, through the program `diff`."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import BinaryIO

from raftos.client.core import Core
from raftos.client.files.download import Download
from raftos.errors import NotFound, RaftosError
from raftos.state.domains.files import Log, Open, Opened, Versions


async def diff(core: Core, path: str, local: Path | None, version: int | None) -> bytes:
    """Return a unified diff, which is empty if the contents are equal."""
    if shutil.which("diff") is None:
        raise RaftosError("the program `diff` is not on PATH; install diffutils, or Git on Windows")
    with tempfile.TemporaryDirectory(prefix="raftos-diff-") as directory:
        old = Path(directory, "old")
        if local is not None:
            with local.open("rb") as new:
                old_label = await _fetch(core, path, version, old)
                return await _run(old, old_label, new, str(local))
        current = await core.query(Open(path), Opened)
        if version is None:
            version = await _version_before(core, path, current.version)
        old_label = await _fetch(core, path, version, old)
        new_label = await _fetch(core, path, current.version, old.with_name("new"))
        with old.with_name("new").open("rb") as new:
            return await _run(old, old_label, new, new_label)


async def _version_before(core: Core, path: str, version: int) -> int:
    """Return the newest retained version before `version` that is not a deletion. Raises NotFound."""
    while version > 1 and (page := (await core.query(Log(path, version), Versions)).items):
        for each in page:
            if not each.deleted:
                return each.version
        version = page[-1].version
    raise NotFound(f"no older version of {path!r} is retained; name a local file to compare it with")


async def _fetch(core: Core, path: str, version: int | None, to: Path) -> str:
    """Download a version, and return its label in the diff."""
    with to.open("wb") as file:
        downloaded = await Download(core, path, version, file.write).run()
    return f"{path} (version {downloaded.version})"


async def _run(old: Path, old_label: str, new: BinaryIO, new_label: str) -> bytes:
    """Run `diff`. It reads `new` from its standard input, so that a pipe works too."""
    command = ["diff", "-u", "-L", old_label, "-L", new_label, str(old), "-"]
    done = await asyncio.to_thread(subprocess.run, command, stdin=new, capture_output=True, check=False)
    if done.returncode not in {0, 1}:
        raise RaftosError(f"`diff` exited with {done.returncode}: {done.stderr.decode(errors='replace')}")
    return done.stdout
