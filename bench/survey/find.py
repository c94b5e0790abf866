"""`fs find`, `tree`, `du` and `diff`, against the programs of those names on a local copy."""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.figures import Row
from bench.survey.inputs import FILES_PER_FOLDER, store_tree
from bench.survey.lab import Lab
from bench.survey.timing import Trial, expect


def searches(lab: Lab, count: int) -> Iterator[Row]:
    tree, contents = store_tree(lab, count)
    matches = sum(path.endswith("7.txt") for path in contents)
    folders = len(range(0, count, FILES_PER_FOLDER))
    for what, ours, peer, text, times in (
        ("`fs find --name`", f"find /{tree} --name *7.txt", f"find {tree} -name *7.txt", ".txt", matches),
        ("`fs find --larger`", f"find /{tree} --larger 500", f"find {tree} -size +500c", ".txt", count),
        ("`fs ls PATTERN`", f"ls /{tree}/*/*7.txt", f"find {tree} -name *7.txt -ls", ".txt", matches),
        ("`fs tree`", f"tree /{tree}", f"find {tree} -ls", ".txt", count),
        ("`fs du --depth 1`", f"du /{tree} --depth 1", f"du -d 1 {tree}", f"{tree}/d", folders),
    ):
        yield lab.row(
            f"{what} in {count:,} files, against a local {peer.split()[0]}",
            lab.prints(f"raftos fs {ours}", text, times),
            lab.prints(peer, text, times),
        )


def difference(lab: Lab, count: int) -> Row:
    lines = [f"line {number}\n" for number in range(count)]
    (lab.folder / "old").write_text("".join(lines))
    lab.run("raftos fs put old /lab/old")
    lines[count // 2] = "edited\n"
    (lab.folder / "new").write_text("".join(lines))

    def finds_edit(line: str) -> Trial:
        return lambda watch: expect(lab.run(line, watch=watch, code=1).count(b"\n+edited\n"), 1)

    what = f"`fs diff` of {count:,} lines, against a local diff"
    return lab.row(what, finds_edit("raftos fs diff /lab/old new"), finds_edit("diff -u old new"))


def rows(lab: Lab) -> Iterator[Row]:
    for count in lab.sizes(100, 10_000):
        yield from searches(lab, count)
    for count in lab.sizes(100, 50_000):
        yield difference(lab, count)
