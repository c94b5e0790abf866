"""`fs mount`, against rclone's mount of raftos's S3 API. Without its write cache, both store a file on close.

Each trial reads files that are new to its mount, so that no cache has them.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterator
from pathlib import Path

from bench.files.mount import mounted, rclone
from bench.harness.figures import Row
from bench.harness.team import TEAM
from bench.survey.inputs import expect_stored, make_file, make_tree, store_tree, wait_replicated
from bench.survey.lab import Lab
from bench.survey.timing import Stopwatch, expect
from tests.waiting import wait_until

READS = 50
READ_BYTES = 4096

MountTrial = Callable[[Stopwatch, str], None]
"""A trial, given the mount's directory."""


def row(lab: Lab, what: str, trial: MountTrial) -> Row:
    return lab.row(
        f"{what}, against rclone", lambda watch: trial(watch, "ours"), lambda watch: trial(watch, "peer")
    )


def new_copy(lab: Lab, mount: str, name: str, copy: Callable[[str, str], object]) -> str:
    """Copy a stored file or folder within the cluster, and return the copy's path once the mount shows it."""
    new = lab.name()
    copy(f"/{name}", f"/{new}")
    path = mount + new.removeprefix(TEAM)
    wait_until("the mount shows the copy", (lab.folder / path).exists)
    return path


def small_files(lab: Lab) -> Iterator[Row]:
    few = lab.size(200)
    many = lab.size(5_000)
    small_tree, contents = store_tree(lab, few)
    large_tree, _ = store_tree(lab, many)

    def untar(watch: Stopwatch, mount: str) -> None:
        tree, files = make_tree(lab, few)
        lab.run(f"tar cf tree.tar -C {TEAM} {Path(tree).name}")
        lab.run(f"tar xf tree.tar --no-same-owner -C {mount}", watch=watch)
        expect_stored(lab, f"/{tree}", files)

    def grep(watch: Stopwatch, mount: str) -> None:
        copy = new_copy(lab, mount, small_tree, lab.client.files.cp_tree)
        expect(sorted(lab.run(f"grep -rh . {copy}", watch=watch).split()), sorted(contents.values()))

    def list_all(watch: Stopwatch, mount: str) -> None:
        copy = new_copy(lab, mount, large_tree, lab.client.files.cp_tree)
        expect(lab.run(f"ls -lR {copy}", watch=watch).count(b".txt"), many)

    yield row(lab, f"tar unpacks {few} small files", untar)
    yield row(lab, f"grep reads {few} small files", grep)
    yield row(lab, f"`ls -lR` of {many:,} files", list_all)


def large_file(lab: Lab) -> Iterator[Row]:
    megabytes = lab.size(100)
    name = ""
    content = b""

    def write(watch: Stopwatch, mount: str) -> None:
        nonlocal name, content
        name, content = make_file(lab, megabytes)
        lab.run(f"cp {name} {mount}", watch=watch)
        expect(lab.client.files.cat(f"/{name}"), content)
        wait_replicated(lab)

    def read(watch: Stopwatch, mount: str) -> None:
        expect(lab.run(f"cat {new_copy(lab, mount, name, lab.client.files.cp)}", watch=watch), content)

    def read_ranges(watch: Stopwatch, mount: str) -> None:
        starts = random.Random(0).choices(range(len(content) - READ_BYTES), k=READS)
        with (lab.folder / new_copy(lab, mount, name, lab.client.files.cp)).open("rb") as file, watch:
            pieces = [os.pread(file.fileno(), READ_BYTES, start) for start in starts]
        expect(pieces, [content[start : start + READ_BYTES] for start in starts])

    yield row(lab, f"writing {megabytes} MB", write)
    yield row(lab, f"reading {megabytes} MB", read)
    yield row(lab, f"{READS} random reads of 4 KiB", read_ranges)


def rows(lab: Lab) -> Iterator[Row]:
    lab.client.files.mkdir(f"/{TEAM}")
    with (
        mounted(lab.folder / "ours", "raftos", "fs", "mount", f"/{TEAM}"),
        rclone(lab.client, lab.folder / "peer", "off", TEAM),
    ):
        yield from small_files(lab)
        yield from large_file(lab)
