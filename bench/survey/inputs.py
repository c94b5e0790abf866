"""Local files with random contents, so that no upload is deduplicated, and the checks of their copies."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from bench.survey.lab import TIMEOUT_S, Lab
from bench.survey.timing import Stopwatch, Trial, expect
from tests.waiting import wait_until

FILE_BYTES = 1_000
FILES_PER_FOLDER = 100
MB = 1_000_000
OLD_S = 1_700_000_000
"""A sync reads a file again if it was modified just before the last one."""

Contents = Mapping[str, bytes]
"""The files of a tree, by relative path."""


def make_tree(lab: Lab, count: int) -> tuple[str, Contents]:
    """Create a directory of small files, and return its name and contents."""
    name = lab.name()
    contents = {
        f"d{number // FILES_PER_FOLDER:03}/f{number:05}.txt": os.urandom(FILE_BYTES // 2).hex().encode()
        for number in range(count)
    }
    for path, content in contents.items():
        file = lab.folder / name / path
        if not file.parent.exists():
            file.parent.mkdir(parents=True)
        file.write_bytes(content)
        os.utime(file, (OLD_S, OLD_S))
    return name, contents


def store_tree(lab: Lab, count: int) -> tuple[str, Contents]:
    """Like `make_tree`, and upload the directory under the same name."""
    name, contents = make_tree(lab, count)
    lab.client.files.put_tree(f"/{name}", lab.folder / name)
    wait_replicated(lab)
    return name, contents


def make_file(lab: Lab, megabytes: int) -> tuple[str, bytes]:
    name = lab.name()
    content = os.urandom(megabytes * MB)
    (lab.folder / name).write_bytes(content)
    return name, content


def wait_replicated(lab: Lab) -> None:
    """Wait for the last replicas, so that the next trial does not compete with their transfer."""
    wait_until("the files are replicated", lambda: lab.admin.files.fsck().clean, TIMEOUT_S, poll_s=0.1)


def read_tree(directory: Path) -> Contents:
    contents = {}
    start = len(str(directory)) + 1
    for parent, _, names in os.walk(directory):
        for name in names:
            file = Path(parent, name)
            contents[str(file)[start:]] = file.read_bytes()
    return contents


def expect_stored(lab: Lab, folder: str, contents: Contents) -> None:
    """Check a stored folder's count and size, and the bytes of its first and last file."""
    usage = lab.client.files.du(folder)
    expect(usage.files, len(contents))
    expect(usage.size_bytes, sum(map(len, contents.values())))
    for path in (min(contents), max(contents)):
        expect(lab.client.files.cat(f"{folder}/{path}"), contents[path])


def copies_tree(lab: Lab, line: str, contents: Contents, inner: str = "") -> Trial:
    """Return the trial of a command that writes a tree to the new directory `{}`, or to `inner` in it.

    The time includes a sync of the file system, since raftos's commands make their files durable.
    """

    def trial(watch: Stopwatch) -> None:
        copy = lab.name()
        lab.run(line.format(copy), f"sync -f {copy}", watch=watch)
        expect(read_tree(lab.folder / copy / inner), contents)

    return trial
