"""Test filesystems that can be filled, resized or made read-only on demand. Needs root."""

from __future__ import annotations

import fcntl
import mmap
import os
import shutil
import struct
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

_EXT4_IOC_SHUTDOWN = 0x8004587D
_NO_LOG_FLUSH = 2


@cache
def may_mount() -> bool:
    """Whether this process may mount: being root is not enough in many containers."""
    with tempfile.TemporaryDirectory() as folder:
        try:
            with mounted(Path(folder), "size=64k"):
                return True
        except (OSError, subprocess.CalledProcessError):
            return False


@contextmanager
def mounted(folder: Path, options: str) -> Iterator[None]:
    """Mount a new tmpfs at `folder`, creating it if needed; unmount it on exit, even if it is in use."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    _run("mount", "-t", "tmpfs", "-o", f"mode=700,{options}", "raftos-test", str(folder))
    try:
        yield
    finally:
        _run("umount", "--lazy", str(folder))


class Image:
    """An ext4 filesystem in a file, mounted at `folder` while the block runs."""

    def __init__(self, folder: Path, *, encrypt: bool = True, size: str = "256M") -> None:
        self.folder, self.file = folder, folder.with_suffix(".img")
        folder.mkdir()
        _run(
            "mkfs.ext4", "-q", "-b", "4096", "-O", "encrypt" if encrypt else "^encrypt", str(self.file), size
        )

    def __enter__(self):
        _run("mount", "-o", "loop", str(self.file), str(self.folder))
        return self

    def __exit__(self, *_):
        _run("umount", "--lazy", str(self.folder))

    def cut_power(self) -> None:
        """Drop what is not synced, and fail all I/O until `restore_power`."""
        assert self.folder.is_mount()  # Never shut down a real disk.
        descriptor = os.open(self.folder, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _EXT4_IOC_SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
        finally:
            os.close(descriptor)

    def restore_power(self) -> None:
        """Mount a copy of the image, because another test's mount namespace may retain the failed one."""
        copy = self.file.with_suffix(".copy")
        _run("cp", "--sparse=always", str(self.file), str(copy))
        copy.replace(self.file)
        self.reboot()

    def reboot(self) -> None:
        """Remount the filesystem, which flushes it and drops its encryption keys from the kernel."""
        deadline = time.monotonic() + 30
        while subprocess.run(["umount", self.folder], check=False, capture_output=True).returncode:
            assert time.monotonic() < deadline, f"{self.folder} is still in use"
            time.sleep(0.1)
        self.__enter__()

    def find(self, markers: dict[str, str]) -> set[str]:
        """The names of the markers that the raw image contains."""
        self.reboot()
        with self.file.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as raw:
            return {name for name, marker in markers.items() if raw.find(marker.encode()) >= 0}


def resize(folder: Path, size: str) -> None:
    """Give a mounted disk another size, such as `16m`."""
    remount(folder, f"size={size}")


def remount(folder: Path, options: str) -> None:
    """Change a filesystem's mount options; `ro` fails while a file is open for writing."""
    _run("mount", "-o", f"remount,{options}", str(folder))


def fill(file: Path, *, spare_bytes: int = 0) -> None:
    """Create or extend a file so that it fills its filesystem, except for `spare_bytes`.

    Repeat it while a member runs, which frees space by truncating its write-ahead log.
    """
    file.touch(mode=0o600)
    free_bytes = shutil.disk_usage(file.parent).free
    with suppress(OSError), file.open("ab") as filler:  # The last page may not fit.
        filler.write(bytes(max(0, free_bytes - spare_bytes)))


def tells_of_full_disk(sentence: str) -> bool:
    """Whether a message reports a full disk, in the words of the OS (journal) or of SQLite (state)."""
    return "No space left" in sentence or "disk is full" in sentence


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True)
