"""Files through fsspec, against the SDK's calls for the same work."""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterator
from typing import Any

import fsspec

from bench.harness.figures import Row
from bench.survey.inputs import MB, read_tree, store_tree, wait_replicated
from bench.survey.lab import Lab, returns
from bench.survey.timing import Stopwatch, Trial, expect

READS = 100
READ_BYTES = 4096


def tree(lab: Lab, fs: Any, count: int) -> Iterator[Row]:
    files = lab.client.files
    name, contents = store_tree(lab, count)
    stored = {f"/{name}/{path}": content for path, content in contents.items()}

    def downloads(get: Callable[[str], object]) -> Trial:
        def trial(watch: Stopwatch) -> None:
            copy = lab.folder / lab.name()
            with watch:
                get(str(copy))
            expect(read_tree(copy), contents)

        return trial

    get_tree = downloads(lambda copy: files.get_tree(f"/{name}", copy))
    get = downloads(lambda copy: fs.get(f"/{name}", copy, recursive=True))
    yield lab.row(f"`get` of {count:,} small files, against `get_tree`", get, get_tree)
    cat = returns(lambda: sorted(fs.cat(list(stored)).values()), sorted(stored.values()))
    yield lab.row(f"`cat` of {count:,} small files, against `get_tree`", cat, get_tree)
    yield lab.row(
        f"`glob` of {count:,} files, against `files.find`",
        returns(lambda: len(fs.glob(f"/{name}/**/*.txt")), count),
        returns(lambda: sum(1 for _ in files.find(f"/{name}", name="*.txt")), count),
    )


def large_file(lab: Lab, fs: Any) -> Iterator[Row]:
    megabytes = lab.size(100)
    content = os.urandom(megabytes * MB)
    lab.client.files.put("/lab/large", content)
    wait_replicated(lab)
    starts = random.Random(0).choices(range(len(content) - READ_BYTES), k=READS)

    def read_all() -> object:
        with fs.open("/lab/large") as file:
            return file.read()

    def reads_ranges(open_file: Callable[[str], Any]) -> Trial:
        def read() -> list[bytes]:
            pieces = []
            with open_file("/lab/large") as file:
                for start in starts:
                    file.seek(start)
                    pieces.append(file.read(READ_BYTES))
            return pieces

        return returns(read, [content[start : start + READ_BYTES] for start in starts])

    cat = returns(lambda: lab.client.files.cat("/lab/large"), content)
    yield lab.row(f"reading {megabytes} MB, against `files.cat`", returns(read_all, content), cat)
    what = f"{READS} random reads of 4 KiB, against `files.open`"
    yield lab.row(what, reads_ranges(fs.open), reads_ranges(lab.client.files.open))


def rows(lab: Lab) -> Iterator[Row]:
    fs = fsspec.filesystem("raftos", skip_instance_cache=True)
    for count in lab.sizes(100, 2_000):
        yield from tree(lab, fs, count)
    yield from large_file(lab, fs)
