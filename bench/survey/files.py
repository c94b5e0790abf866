"""Trees and large files through the command line, against one synced local copy. raftos stores three."""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.figures import Row
from bench.harness.team import TEAM
from bench.survey.inputs import copies_tree, expect_stored, make_file, make_tree, wait_replicated
from bench.survey.lab import Lab
from bench.survey.timing import Stopwatch, Trial, expect


def trees(lab: Lab, count: int) -> Iterator[Row]:
    uploaded = []

    def put(watch: Stopwatch) -> None:
        source, files = make_tree(lab, count)
        lab.run(f"raftos fs put -r {source} /{source}", watch=watch)
        expect_stored(lab, f"/{source}", files)
        wait_replicated(lab)
        uploaded.append((source, files))

    def rsync(watch: Stopwatch) -> None:
        source, files = uploaded[0]
        copies_tree(lab, f"rsync -a {source}/ {{}}", files)(watch)

    what = f"of {count:,} small files"
    yield lab.row(f"`fs put -r` {what}, against rsync", put, rsync)
    tree, contents = uploaded[0]
    yield lab.row(
        f"`fs get -r` {what}, against rsync",
        copies_tree(lab, f"raftos fs get -r /{tree} {{}}", contents),
        rsync,
    )

    def copy(watch: Stopwatch) -> None:
        name = lab.name()
        lab.run(f"raftos fs cp -r /{tree} /{name}", watch=watch)
        expect_stored(lab, f"/{name}", contents)

    def remove(watch: Stopwatch) -> None:
        name = lab.name()
        lab.client.files.cp_tree(f"/{tree}", f"/{name}")
        lab.run(f"raftos fs rm -r /{name}", watch=watch)
        expect([entry for entry in lab.client.files.ls(f"/{TEAM}") if name == f"{TEAM}/{entry.name}"], [])

    def remove_locally(watch: Stopwatch) -> None:
        name = lab.name()
        lab.run(f"cp -r {tree} {name}")
        lab.run(f"rm -r {name}", "sync -f .", watch=watch)
        expect((lab.folder / name).exists(), wanted=False)

    yield lab.row(f"`fs cp -r` {what}, against cp", copy, copies_tree(lab, f"cp -r {tree} {{}}", contents))
    yield lab.row(f"`fs rm -r` {what}, against rm", remove, remove_locally)


def large_file(lab: Lab, megabytes: int) -> Iterator[Row]:
    name = ""
    content = b""

    def put(watch: Stopwatch) -> None:
        nonlocal name, content
        name, content = make_file(lab, megabytes)
        lab.run(f"raftos fs put {name} /{name}", watch=watch)
        expect(lab.client.files.cat(f"/{name}"), content)
        wait_replicated(lab)

    def copies(line: str) -> Trial:
        def trial(watch: Stopwatch) -> None:
            lab.run(line.format(name), "sync copy", watch=watch)
            expect((lab.folder / "copy").read_bytes(), content)
            (lab.folder / "copy").unlink()

        return trial

    cp = copies("cp --reflink=never {} copy")
    yield lab.row(f"`fs put` of {megabytes} MB, against cp", put, cp)
    yield lab.row(f"`fs get` of {megabytes} MB, against cp", copies("raftos fs get /{} copy"), cp)


def rows(lab: Lab) -> Iterator[Row]:
    for count in lab.sizes(100, 10_000):
        yield from trees(lab, count)
    for megabytes in lab.sizes(1, 200):
        yield from large_file(lab, megabytes)
