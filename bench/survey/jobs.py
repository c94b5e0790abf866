"""Jobs, their stored inputs and outputs, and flows, against plain tasks and simpler jobs."""

from __future__ import annotations

import json
from collections.abc import Iterator

from bench.harness.figures import Row
from bench.survey.inputs import expect_stored, read_tree, store_tree
from bench.survey.lab import Lab
from bench.survey.timing import Stopwatch, expect


def arrays(lab: Lab) -> Iterator[Row]:
    (lab.folder / "job.sh").write_text("echo finished\n")
    job = "raftos run job.sh"
    task = "raftos task submit --wait {} -- sh -c 'echo finished'"
    lab.run(job)
    yield lab.row(
        "one job, against a plain task", lab.prints(job, "finished"), lab.prints(task.format(""), "finished")
    )
    count = lab.size(100)
    yield lab.bounded_row(
        f"an array of {count} jobs, against plain tasks",
        lab.prints(f"{job} --count {count}", "finished", count),
        lab.prints(task.format(f"--count {count}"), "finished", count),
        rounds=3,
        max_ratio=4,
    )


def stored_files(lab: Lab) -> Iterator[Row]:
    count = lab.size(20)
    tree, contents = store_tree(lab, count)
    outputs = {path.rpartition("/")[2]: content for path, content in contents.items()}
    (lab.folder / "copy.sh").write_text('cp "$1" "$RAFTOS_OUTPUT"\n')
    job = f"raftos run copy.sh --each-file '/{tree}/*/*.txt'"
    bare = lab.prints(f"raftos run job.sh --count {count}", "finished", count)
    folder = lab.name()
    name = lab.label()

    def store(watch: Stopwatch) -> None:
        nonlocal folder, name
        folder = lab.name()
        name = lab.label()
        lab.run(f"{job} --name {name} --output-to /{folder} -- {{}}", watch=watch)
        expect_stored(lab, f"/{folder}", outputs)

    def reuse(watch: Stopwatch) -> None:
        lab.run(f"{job} --reuse {name} --output-to /{folder} -- {{}}", watch=watch)
        expect({entry.version for entry in lab.client.files.ls(f"/{folder}")}, {1})

    def fetch(watch: Stopwatch) -> None:
        directory = lab.name()
        lab.run(f"{job} --output-dir {directory} -- {{}}", watch=watch)
        expect(sorted(read_tree(lab.folder / directory).values()), sorted(outputs.values()))

    what = f"{count} stored inputs"
    yield lab.row(f"{what} with `--output-to`, against jobs without files", store, bare)
    yield lab.row(
        f"{what} with `--reuse`, against one job", reuse, lab.prints("raftos run job.sh", "finished")
    )
    yield lab.row(f"{what} with `--output-dir`, against jobs without files", fetch, bare)


def checkpoints(lab: Lab) -> Iterator[Row]:
    count = lab.size(5)
    loop = (
        f'for step in $(seq {count}); do echo $step > "$RAFTOS_CHECKPOINT/step" && {{}} && echo saved; done\n'
    )
    (lab.folder / "save.sh").write_text(loop.format("raftos-checkpoint"))
    (lab.folder / "put.sh").write_text(loop.format('raftos fs put "$RAFTOS_CHECKPOINT/step" /lab/step'))
    yield lab.row(
        f"a job with {count} checkpoints, against one with `fs put`",
        lab.prints("raftos run save.sh", "saved", count),
        lab.prints("raftos run put.sh --access user", "saved", count),
    )


def flow(lab: Lab, count: int, *, is_chain: bool) -> Row:
    steps = []
    for number in range(count):
        after = [f"s{number - 1}"] if is_chain and number else []
        steps.append(f'[steps.s{number}]\ncommand = "true"\nafter = {json.dumps(after)}\n')
    (lab.folder / "flow.toml").write_text("\n".join(['name = "survey"', *steps]))

    def run_flow(watch: Stopwatch) -> None:
        run = json.loads(lab.run("raftos flow run flow.toml -o json", watch=watch))
        expect([step["state"] for step in run["steps"]], ["succeeded"] * count)

    def run_tasks(watch: Stopwatch) -> None:
        ids: list[str] = []
        with watch:
            for _ in range(count):
                ids.append(lab.client.tasks.submit(["true"], after=ids[-1:] if is_chain else []).id)
            states = [lab.client.tasks.wait(each).state for each in ids]
        expect(states, ["succeeded"] * count)

    shape = "chained" if is_chain else "parallel"
    return lab.row(f"a flow of {count} {shape} steps, against the SDK's plain tasks", run_flow, run_tasks)


def rows(lab: Lab) -> Iterator[Row]:
    yield from arrays(lab)
    yield from stored_files(lab)
    yield from checkpoints(lab)
    for count in lab.sizes(3, 20):
        yield flow(lab, count, is_chain=True)
    yield flow(lab, lab.size(20), is_chain=False)
