"""Downloads npm packages for the tools that update the vendored files in raftos/api/web. Needs npm.

npm verifies each download against the registry's checksum.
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
    """Download a package with `npm pack`, and yield its open tarball."""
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
    """Return Markdown table rows with each file's SHA-256, which a test checks against the files."""
    return "\n".join(f"| `{name}` | `{hashlib.sha256(data).hexdigest()}` |" for name, data in files.items())
