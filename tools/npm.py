"""Packages of npm, for the programs that renew files of others kept in raftos/api/web. Needs npm.

npm checks what it fetched against its registry's checksum.
"""

from __future__ import annotations

import hashlib
import subprocess
import tarfile
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def package(name: str, version: str) -> Iterator[tarfile.TarFile]:
    """A package as npm has it."""
    with tempfile.TemporaryDirectory() as folder:
        done = subprocess.run(
            ["npm", "pack", "--silent", f"{name}@{version}"],
            cwd=folder,
            check=True,
            stdout=subprocess.PIPE,
            text=True,
        )
        with tarfile.open(Path(folder) / done.stdout.strip()) as found:
            yield found


def content(found: tarfile.TarFile, name: str) -> bytes:
    file = found.extractfile(f"package/{name}")
    if file is None:
        raise FileNotFoundError(name)
    return file.read()


def checksums(files: Mapping[str, bytes]) -> str:
    """The rows of a table, which a test compares with the files."""
    return "\n".join(f"| `{name}` | `{hashlib.sha256(data).hexdigest()}` |" for name, data in files.items())
