"""`run --update` and a watching trigger, against jobs that compute the same items unconditionally."""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.figures import Row
from bench.harness.team import TEAM
from bench.survey.inputs import expect_stored, store_tree
from bench.survey.lab import TIMEOUT_S, Lab
from bench.survey.timing import DEADLINE_S, Stopwatch, expect
from tests.waiting import wait_until

POLL_S = 0.01


def batch(lab: Lab, count: int) -> Iterator[Row]:
    tree, contents = store_tree(lab, count)
    folder = f"/{lab.name()}"
    options = f"--team {TEAM} --each-file '/{tree}/*/*.txt'"
    update = f"raftos run copy.sh {options} --output-to {folder} --update -- {{}}"
    one_job = lab.prints(f"raftos run job.sh --team {TEAM}", "finished")
    trigger = lab.label()
    lab.run(update)
    expect_stored(lab, folder, {path.rpartition("/")[2]: content for path, content in contents.items()})

    def change() -> tuple[str, bytes]:
        content = lab.name().encode()
        path = min(contents)
        lab.client.files.put(f"/{tree}/{path}", content)
        return f"{folder}/{path.rpartition('/')[2]}", content

    def unchanged(watch: Stopwatch) -> None:
        lab.run(update, watch=watch)
        expect({entry.version for entry in lab.client.files.ls(folder)}, {1})

    def changed(watch: Stopwatch) -> None:
        output, content = change()
        lab.run(update, watch=watch)
        expect(lab.client.files.cat(output), content)

    def is_idle() -> bool:
        return {task.state for task in lab.client.tasks.list(name=trigger)} == {"succeeded"}

    def arrives(watch: Stopwatch) -> None:
        wait_until("the last run has ended", is_idle, TIMEOUT_S, poll_s=0.2)
        with watch:
            output, content = change()
            wait_until(
                "the result is new", lambda: lab.client.files.cat(output) == content, TIMEOUT_S, POLL_S
            )

    yield lab.row(f"`run --update` of {count} current items, against one job", unchanged, one_job)
    yield lab.row(f"`run --update` of one changed item in {count}, against one job", changed, one_job)
    folder = f"/{lab.name()}"
    lab.run(f"raftos trigger add {trigger} --script copy.sh {options} --output-to {folder} --watch -- {{}}")
    wait_until("the first run has ended", is_idle, DEADLINE_S, poll_s=0.2)
    yield lab.row(f"one changed item in {count} under `--watch`, against one job", arrives, one_job)
    lab.run(f"raftos trigger rm {trigger}")


def rows(lab: Lab) -> Iterator[Row]:
    (lab.folder / "job.sh").write_text("echo finished\n")
    (lab.folder / "copy.sh").write_text('cp "$1" "$RAFTOS_OUTPUT"\n')
    for count in lab.sizes(10, 300):
        yield from batch(lab, count)
