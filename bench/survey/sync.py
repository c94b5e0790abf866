"""`fs sync` in each direction, of an unchanged tree and after some edits, against a local rsync."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator

from bench.harness.figures import Row
from bench.survey.inputs import make_tree, wait_replicated
from bench.survey.lab import Lab
from bench.survey.timing import Stopwatch, Trial, expect

EDITS = 10


def syncs(lab: Lab, count: int) -> Iterator[Row]:
    tree, contents = make_tree(lab, count)
    edited = sorted(contents)[:: count // EDITS]
    up = f"raftos fs sync {tree} /{tree}"
    down = f"raftos fs sync --down /{tree} {tree}-down"
    both = f"raftos fs sync --both {tree} /{tree}"
    rsync = f"rsync -a --itemize-changes {tree}/ {tree}-copy"

    def unchanged(line: str) -> Trial:
        lab.run(line)
        return lambda watch: expect(json.loads(lab.run(f"{line} -o json", watch=watch))["same"], count)

    def edit() -> bytes:
        # rsync needs another size, since it compares times in whole seconds.
        content = os.urandom((lab.folder / tree / edited[0]).stat().st_size + 1)
        for path in edited:
            (lab.folder / tree / path).write_bytes(content)
        return content

    def sends_edits(line: str) -> Trial:
        lab.run(line)

        def trial(watch: Stopwatch) -> None:
            content = edit()
            lab.run(line, watch=watch)
            expect({lab.client.files.cat(f"/{tree}/{path}") for path in edited}, {content})

        return trial

    def rsync_edits(watch: Stopwatch) -> None:
        content = edit()
        lab.run(rsync, "sync -f .", watch=watch)
        expect({(lab.folder / f"{tree}-copy" / path).read_bytes() for path in edited}, {content})

    lab.run(up, rsync)
    wait_replicated(lab)
    what = f"of {count:,} files, against rsync"
    for option, line in {"": up, " --down": down, " --both": both}.items():
        yield lab.row(f"an unchanged `fs sync{option}` {what}", unchanged(line), lab.prints(rsync, ".txt", 0))
    for option, line in {" --both": both, "": up}.items():
        yield lab.row(f"`fs sync{option}` after {len(edited)} edits {what}", sends_edits(line), rsync_edits)


def rows(lab: Lab) -> Iterator[Row]:
    for count in lab.sizes(100, 10_000):
        yield from syncs(lab, count)
