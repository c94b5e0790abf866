"""Finds installed files that a power cut has damaged, by comparing them with their packages' RECORD files."""

from __future__ import annotations

import base64
import csv
import hashlib
from collections import defaultdict
from pathlib import Path

PAGE_BYTES = 4096


def find_damage(venv: Path) -> Path | None:
    """The first damaged file. Packages may overwrite each other's files, so each version is valid."""
    versions: dict[Path, dict[str, int]] = defaultdict(dict)
    for record in venv.glob("lib/*/site-packages/*.dist-info/RECORD"):
        text = record.read_text("utf-8", errors="replace")
        if "METADATA" not in text or "\0" in text:
            return record
        for row in csv.reader(text.splitlines()):
            match row:
                case [name, digest, size] if digest.startswith("sha256=") and size.isdecimal():
                    versions[record.parents[1] / name][digest.rstrip("=")] = int(size)
    return next((file for file, sizes in versions.items() if _is_damaged(file, sizes)), None)


def _is_damaged(file: Path, sizes: dict[str, int]) -> bool:
    """A power cut loses whole pages. Any other size means that the wheel's RECORD is outdated."""
    if not file.is_file():
        return file.suffix != ".pyc"
    size_bytes = file.stat().st_size
    if size_bytes not in sizes.values():
        return size_bytes % PAGE_BYTES == 0
    with file.open("rb") as opened:
        digest = base64.urlsafe_b64encode(hashlib.file_digest(opened, "sha256").digest())
    return f"sha256={digest.decode().rstrip('=')}" not in sizes
