"""The table of open files, which gives each version of a file its own inode.

The kernel keeps one size and one page cache per inode, and libfuse one inode per name. So an open version
that is superseded is **detached**: a child process renames it, through the kernel, to a hidden name that
exists only here. The next lookup of the old name then gets a new inode. See docs/decisions/mount.md.
"""

from __future__ import annotations

import subprocess
import sys
import threading
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from posixpath import join, split
from uuid import uuid4

from raftos.client.mount.open_file import OpenFile

HIDDEN = ".raftos-detached-"
DETACH_TIMEOUT_S = 10.0
_RENAME = "import os, sys; os.rename(*sys.argv[1:])"


@dataclass
class _Detachment:
    hidden: str
    process: subprocess.Popen[bytes]
    has_begun: threading.Event = field(default_factory=threading.Event)
    """Set once the child holds the kernel's lock of the directory, or has ended."""
    has_ended: threading.Event = field(default_factory=threading.Event)


class Inodes:
    """Thread-safe. Keys are paths below the mount point, as libfuse gives them."""

    def __init__(self, mount_point: Path) -> None:
        self._mount_point = mount_point
        self._lock = threading.Lock()
        self._files: dict[str, OpenFile] = {}
        self._detachments: dict[str, _Detachment] = {}

    def get(self, name: str) -> OpenFile | None:
        return self._files.get(name)

    def under(self, folder: str) -> dict[str, OpenFile]:
        with self._lock:
            return {name: file for name, file in self._files.items() if name.startswith(join(folder, ""))}

    def acquire(self, name: str, new: OpenFile | None = None) -> OpenFile | None:
        """Count one more descriptor of the open file with this name; or of `new`, which takes the name."""
        with self._lock:
            if new is not None:
                self._files[name] = new
            if (file := self._files.get(name)) is not None:
                file.descriptors += 1
            return file

    def release(self, file: OpenFile) -> None:
        with self._lock:
            file.descriptors -= 1
            if file.descriptors:
                return
            self._files = {name: each for name, each in self._files.items() if each is not file}
        file.close()

    def rename(self, name: str, to: str | None) -> None:
        """Move an open file, if there is one, to another name or to none."""
        with self._lock:
            if (file := self._files.pop(name, None)) is not None and to is not None:
                self._files[to] = file

    def detach(self, name: str) -> threading.Event:
        """Start to detach the inode at a name, and return `has_begun`.

        The rename cannot finish while an operation on that name is in progress.
        """
        with self._lock:
            if (detachment := self._detachments.get(name)) is None:
                hidden = join(split(name)[0], HIDDEN + uuid4().hex)
                paths = (f"{self._mount_point}{each}" for each in (name, hidden))
                # If this process waited for its own mount, SIGKILL could not end it.
                command = (sys.executable, "-I", "-S", "-c", _RENAME, *paths)
                process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
                detachment = self._detachments[name] = _Detachment(hidden, process)
                threading.Thread(target=self._finish, args=(name, detachment), daemon=True).start()
            return detachment.has_begun

    def _finish(self, name: str, detachment: _Detachment) -> None:
        with suppress(subprocess.TimeoutExpired):
            detachment.process.wait(DETACH_TIMEOUT_S)
        detachment.process.kill()
        with self._lock:
            del self._detachments[name]
        detachment.has_begun.set()
        detachment.has_ended.set()

    def is_detacher(self, pid: int, name: str) -> bool:
        """Whether a request comes from a detaching child. Its lookup of the hidden name sets `has_begun`."""
        with self._lock:
            own = [each for each in self._detachments.values() if each.process.pid == pid]
        for each in own:
            if each.hidden == name:
                each.has_begun.set()
        return bool(own)

    def wait_detached(self, name: str) -> None:
        """Wait for a detachment that has begun. Before that, the caller may hold the lock that it needs."""
        if (detachment := self._detachments.get(name)) is not None and detachment.has_begun.is_set():
            detachment.has_ended.wait(DETACH_TIMEOUT_S)
