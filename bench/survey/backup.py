"""Backups of small files, and then with a large one too, against restic's of a local copy."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator

from bench.harness.figures import Row
from bench.survey.inputs import Contents, copies_tree, make_file, store_tree, wait_replicated
from bench.survey.lab import Lab
from bench.survey.timing import Stopwatch, expect

RESTIC = "restic --quiet --repo repository --password-file password"


def backups(lab: Lab, tree: str, contents: Contents, what: str) -> Iterator[Row]:
    def create(watch: Stopwatch) -> None:
        shutil.rmtree(lab.folder / "target", ignore_errors=True)
        lab.run("raftos backup create target --new-target", watch=watch)
        expect(len(lab.client.backup.list(str(lab.folder / "target"))), 1)

    def create_with_restic(watch: Stopwatch) -> None:
        shutil.rmtree(lab.folder / "repository", ignore_errors=True)
        shutil.copytree(lab.folder / "empty", lab.folder / "repository")
        lab.prints(f"{RESTIC} backup --no-cache --json {tree}", f'"files_new":{len(contents)},')(watch)

    def repeat(watch: Stopwatch) -> None:
        before = len(lab.client.backup.list(str(lab.folder / "target")))
        lab.run("raftos backup create target", watch=watch)
        expect(len(lab.client.backup.list(str(lab.folder / "target"))), before + 1)

    def verify(watch: Stopwatch) -> None:
        lab.run("raftos backup verify target", watch=watch)  # Its exit code is its result.

    def verify_with_restic(watch: Stopwatch) -> None:
        lab.run(f"{RESTIC} check --read-data", watch=watch)

    repeat_with_restic = lab.prints(f"{RESTIC} backup --json {tree}", f'"files_unmodified":{len(contents)},')
    yield lab.row(f"a first backup of {what}, against restic", create, create_with_restic)
    yield lab.row(f"an unchanged backup of {what}, against restic", repeat, repeat_with_restic)
    yield lab.row(f"`backup verify` of {what}, against restic", verify, verify_with_restic)
    yield lab.row(
        f"`backup get` of {what}, against restic",
        copies_tree(lab, f"raftos backup get target /{tree} {{}}", contents),
        copies_tree(lab, f"{RESTIC} restore latest --target {{}}", contents, inner=tree),
    )


def rows(lab: Lab) -> Iterator[Row]:
    os.environ["RAFTOS_HOME"] = str(lab.cluster.folder)  # Only an admin creates backups.
    (lab.folder / "password").write_text("survey")
    lab.run("restic init --repo empty --password-file password")
    count = lab.size(5_000)
    tree, contents = store_tree(lab, count)
    yield from backups(lab, tree, contents, f"{count:,} small files")
    yield lab.bounded_row(
        f"`backup get` of {count:,} small files, against `fs get -r`",
        copies_tree(lab, f"raftos backup get target /{tree} {{}}", contents),
        copies_tree(lab, f"raftos fs get -r /{tree} {{}}", contents),
        rounds=3,
        max_ratio=1.5,
    )
    megabytes = lab.size(200)
    name, content = make_file(lab, megabytes)
    lab.run(f"raftos fs put {name} /{tree}/large", f"mv {name} {tree}/large")
    wait_replicated(lab)
    yield from backups(lab, tree, {**contents, "large": content}, f"those and {megabytes} MB")
