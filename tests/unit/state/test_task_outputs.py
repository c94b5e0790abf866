"""`output_to`: a folder gets all outputs of each successful attempt, and none of any other."""

from contextlib import suppress

import pytest

from raftos.errors import NotFound
from raftos.launcher import layout
from raftos.state.domains import files, tasks
from raftos.state.domains.tasks import (
    Cancel,
    Ending,
    Finish,
    Job,
    Spec,
    Submit,
    job_commands,
    results,
    task_of,
)
from raftos.state.domains.tasks.spec import REUSED_JOBS_VARIABLE
from tests.unit.enabling import enabled
from tests.unit.state.files import put, put_many
from tests.unit.state.task_steps import assigned, rejection_code

ROOT = layout.user_folder("ann")
ARGV = job_commands.encode(Job(f"{ROOT}/staged/{'0' * 64}"), ("sh",))


@pytest.fixture
def cluster(feeder):
    enabled(feeder.machine)
    yield feeder
    feeder.machine.check()


def submit(cluster, *items, **options):
    job = cluster.ok(Submit(Spec(ARGV, output_to="/out", **options), items=items))["id"]
    return layout.task_ids(job, len(items) or None)


def write(cluster, task, names, attempt=1):
    """Start an attempt, and store outputs as its launcher would."""
    assigned(cluster, task, start=True)
    paths = [f"{layout.task_folder(ROOT, task)}/{attempt}/output/{name}" for name in names]
    for at in range(0, len(paths), 100):
        put_many(cluster, {path: path for path in paths[at : at + 100]})


def finish(cluster, *names, attempt=1, code=0):
    cluster.ok(Finish(tuple(Ending("n1", task_of(each), attempt, code) for each in names)))
    return [cluster.ask(tasks.Show(each)) for each in names]


def stored(cluster):
    with suppress(NotFound):
        return {each.name: each.version for each in cluster.ask(files.Walk("/out")).items}
    return {}


def test_one_command_stores_more_files_than_a_revision_has_ids(cluster):
    first, second = submit(cluster, "a", "b")
    write(cluster, first, [f"a/{number % 7}/{number}" for number in range(400)])
    write(cluster, second, [f"b{number}" for number in range(300)])
    assert [each.state for each in finish(cluster, first, second)] == ["succeeded"] * 2
    assert len(stored(cluster)) == 700


@pytest.mark.parametrize("end", ["failed", "cancelled", "replaced"])
def test_only_a_successful_attempt_stores_anything(cluster, end):
    [task] = submit(cluster, retries=1)
    write(cluster, task, ["old"])
    if end == "cancelled":
        cluster.ok(Cancel(task))
    else:
        finish(cluster, task, code=1)
    if end == "replaced":
        cluster.now_ms += 60_000
        write(cluster, task, ["new"], attempt=2)
    finish(cluster, task)
    assert stored(cluster) == {}
    if end == "replaced":
        finish(cluster, task, attempt=2)
        finish(cluster, task, attempt=2)
        assert stored(cluster) == {"new": 1}


@pytest.mark.parametrize("items", [("in/a.png", "in/a.jpg"), ("same", "same")])
def test_clash_fails_the_second_task_and_names_both_items(cluster, items):
    first, second = submit(cluster, *items)
    write(cluster, first, ["a"])
    write(cluster, second, ["0", "a"])
    won, lost = finish(cluster, first, second)
    assert won.state == "succeeded"
    assert lost.state == "failed"
    assert lost.exit_code == layout.FAILED
    assert f"{first} ({items[0]}) and {second} ({items[1]})" in lost.reason
    assert stored(cluster) == {"a": 1}
    assert cluster.ask(files.Stat(f"{layout.task_folder(ROOT, second)}/1/output")).files == 2


@pytest.mark.parametrize(
    ("item", "reuses", "state"), [("b", False, "succeeded"), ("a", True, "succeeded"), ("b", True, "failed")]
)
def test_rerun_makes_a_version_but_keeps_a_reused_result(cluster, item, reuses, state):
    [first] = submit(cluster, "a")
    write(cluster, first, ["x"])
    finish(cluster, first)
    [second] = submit(cluster, item, env={REUSED_JOBS_VARIABLE: first.partition(".")[0]} if reuses else {})
    write(cluster, second, ["x"])
    assert finish(cluster, second)[0].state == state
    assert stored(cluster) == {"x": 2 if state == "succeeded" else 1}


@pytest.mark.parametrize("obstacle", ["quota", "inner quota", "file", "folder", "count"])
def test_task_that_cannot_store_all_outputs_stores_none(cluster, obstacle, monkeypatch):
    [task] = submit(cluster)
    write(cluster, task, ["a", "d/b", "d/c"])
    cluster.ok(files.Mkdir("/out/a" if obstacle == "folder" else "/out"))
    if obstacle == "quota":
        cluster.ok(files.Set("/out", quota_bytes=2 * files.CHUNK_BYTES))
    elif obstacle == "inner quota":
        cluster.ok(files.Mkdir("/out/d"))
        cluster.ok(files.Set("/out/d", quota_bytes=files.CHUNK_BYTES))
    elif obstacle == "file":
        put(cluster, "/out/d", "x")
    elif obstacle == "count":
        monkeypatch.setattr(results, "MAX_OUTPUT_ENTRIES", 2)
    before = stored(cluster)
    [shown] = finish(cluster, task)
    assert shown.state == "failed"
    assert shown.reason.startswith("cannot store its outputs")
    assert stored(cluster) == before


def test_unusable_destination_is_rejected_at_submission(cluster):
    put(cluster, "/file", "x")
    assert rejection_code(cluster, Submit(Spec(ARGV, output_to="/file"))) == "conflict"
    assert rejection_code(cluster, Submit(Spec(ARGV, output_to="/file/d"))) == "conflict"
    assert rejection_code(cluster, Submit(Spec(ARGV, output_to="/a/../b"))) == "invalid"
    assert rejection_code(cluster, Submit(Spec(("true",), output_to="/out"))) == "invalid"


def group(cluster, *outputs_by_rank, size=2):
    """Submit groups, start their ranks, and let each write its outputs."""
    count = len(outputs_by_rank)
    job = cluster.ok(Submit(Spec(ARGV, output_to="/out"), count=count, together=size))["id"]
    ranks = layout.task_ids(job, count)
    for rank, names in zip(ranks, outputs_by_rank, strict=True):
        write(cluster, rank, names)
    return ranks


@pytest.mark.parametrize("is_one_command", [False, True])
def test_group_stores_its_outputs_when_its_last_rank_succeeds(cluster, is_one_command):
    first, second, other, _ = group(cluster, ["d/a"], ["d/b"], ["c"], ["e"])
    if is_one_command:
        finish(cluster, second, other, first)
    else:
        finish(cluster, second, other)
        assert stored(cluster) == {}
        finish(cluster, first)
    assert stored(cluster) == {"d/a": 1, "d/b": 1}


def test_failed_group_stores_nothing(cluster):
    first, second = group(cluster, ["model"], [])
    finish(cluster, first)
    finish(cluster, second, code=1)
    assert stored(cluster) == {}


@pytest.mark.parametrize("names", [("a", "a"), ("a", "a/b"), ("a/b/c", "a")])
def test_ranks_with_clashing_outputs_store_nothing(cluster, names):
    first, second = group(cluster, ["0", names[0]], [names[1]])
    _, last = finish(cluster, first, second)
    assert last.state == "failed"
    assert "/out/a" in last.reason
    assert stored(cluster) == {}


def test_quota_counts_all_ranks(cluster):
    first, second = group(cluster, ["a"], ["b"])
    cluster.ok(files.Mkdir("/out"))
    cluster.ok(files.Set("/out", quota_bytes=files.CHUNK_BYTES))
    _, last = finish(cluster, first, second)
    assert last.state == "failed"
    assert stored(cluster) == {}
