"""The size of a backup target after 60 daily backups and prunes: `python -m bench.files.prune`."""

from __future__ import annotations

import os
import tempfile
import time
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

from bench.harness.raftos_cluster import Raftos
from raftos.backup.target import DirectoryTarget
from raftos.client import Client

DAYS = 60
KEEP = 7
FILES = 50
FILE_BYTES = 500_000
NOTES = 5
NOTE_BYTES = 2_000
MAX_SIZE_RATIO = 1.5
MAX_READ_SHARE = 0.05


def age(client: Client, target: Path) -> int:
    """Each day replaces a tenth of the files, and adds notes. Returns what the retained backups need."""
    for number in range(FILES):
        client.files.put(f"/data/{number}", os.urandom(FILE_BYTES))
    for day in range(DAYS):
        for number in range(FILES // 10):
            client.files.put(f"/data/{(day * 7 + number * 11) % FILES}", os.urandom(FILE_BYTES))
        for number in range(NOTES):
            client.files.put(f"/notes/{day}-{number}", os.urandom(NOTE_BYTES))
        client.files.purge("/data")
        time.sleep(1)  # The leader releases the chunks in its next round.
        client.backup.create(target)
        if day < DAYS - 1:
            client.backup.prune(target, keep=KEEP)
    return (FILES + (KEEP - 1) * FILES // 10) * FILE_BYTES + DAYS * NOTES * NOTE_BYTES


def read_by_prune(client: Client, target: Path, *, keep: int, verify: bool) -> int:
    """The bytes that a prune reads to decide, before it rewrites anything."""
    sizes = []
    read = DirectoryTarget.read

    def counted(own: DirectoryTarget, name: str, start: int = 0, length: int | None = None) -> bytes:
        sizes.append(len(content := read(own, name, start, length)))
        return content

    with patch.object(DirectoryTarget, "read", counted):
        client.backup.prune(target, keep=keep, verify=verify, dry_run=True)
    return sum(sizes)


def main() -> None:
    with tempfile.TemporaryDirectory() as name, closing(Raftos(Path(name, "home"))) as cluster:
        cluster.start()
        os.environ["RAFTOS_HOME"] = str(Path(name, "home"))
        target = Path(name, "target")
        with Client() as client:
            needed_bytes = age(client, target)
            reads = {
                "with --no-verify": read_by_prune(client, target, keep=KEEP, verify=False),
                "that verifies the backups": read_by_prune(client, target, keep=KEEP, verify=True),
            }
            client.backup.prune(target, keep=KEEP)
        size_bytes = sum(each.stat().st_size for each in target.glob("*/*"))
    print(f"the target has {size_bytes / needed_bytes:.2f} x the contents of its backups")
    for what, read_bytes in reads.items():
        print(f"a prune {what} reads {read_bytes / size_bytes:.1%} of it")
    is_met = (
        reads["with --no-verify"]
        < MAX_READ_SHARE * size_bytes
        <= MAX_READ_SHARE * MAX_SIZE_RATIO * needed_bytes
    )
    raise SystemExit(not is_met)


if __name__ == "__main__":
    main()
