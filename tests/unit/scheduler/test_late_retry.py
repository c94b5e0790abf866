"""Failed work is still there after a weekend, and can be retried with other resources."""

from types import SimpleNamespace

import pytest

from raftos.errors import InvalidInput
from raftos.state.domains.tasks import ARCHIVE_MS, KEEP_MS, List, ListSubmissions, Retry, Show, Spec, expiry
from raftos_cli.logs.resolve import resolve_all, resolve_task
from tests.unit.scheduler.team import end, firm, started
from tests.unit.state.task_steps import rejection_code, run, settle


def ended(cluster, exit_code, *spec, **options):
    name = cluster.submit(*spec, **options)
    run(cluster, name, exit_code=exit_code)
    cluster.now_ms += 1
    return name


def stored_after(cluster, time_ms):
    cluster.now_ms += time_ms
    settle(cluster)
    cluster.machine.check()
    return {each.id for each in cluster.ask(List()).items}


def test_jobs_failures_and_kept_logs_stay_for_a_week(cluster):
    retained = set()
    for exit_code, spec in ((1, firm()), (0, Spec(("raftos-job", "x"))), (0, firm(keep_logs=True))):
        retained.add(ended(cluster, exit_code, spec))
        ended(cluster, 0)
    assert stored_after(cluster, KEEP_MS) == retained
    assert stored_after(cluster, ARCHIVE_MS - KEEP_MS - 100) == retained
    assert not stored_after(cluster, 100)


def test_deletion_that_is_lost_is_planned_again(cluster):
    ended(cluster, 0)
    failed = ended(cluster, 1)
    cluster.now_ms += KEEP_MS
    for command in cluster.due()[1:]:
        cluster.ok(command)
    assert stored_after(cluster, 0) == {failed}


def test_key_is_free_after_a_day_even_if_its_task_is_retried(cluster):
    first = ended(cluster, 1, key="k")
    stored_after(cluster, KEEP_MS - 100)
    assert cluster.submit(key="k") == first
    stored_after(cluster, 100)
    second = ended(cluster, 1, key="k")
    cluster.ok(Retry(first))
    assert cluster.submit(key="k") == second != first
    run(cluster, first, 2, exit_code=1)
    assert stored_after(cluster, KEEP_MS) == {first, second}
    assert cluster.ask(Show(first)).key == "k"


def test_archive_gives_way_first_at_the_limit(cluster, monkeypatch):
    monkeypatch.setattr(expiry, "KEEP_TASKS", 2)
    old = [ended(cluster, 1, key=key) for key in "ab"]
    stored_after(cluster, KEEP_MS)
    new = ended(cluster, 0)
    assert stored_after(cluster, KEEP_MS // 2) == {old[1], new}


def test_name_means_archived_work_only_if_there_is_no_other(cluster):
    def submissions(stale=False, **filters):
        return cluster.ask(ListSubmissions(**filters)).items

    def resolved():
        return resolve_task(client, "task/train", is_change=True, only_unfinished=False)

    client = SimpleNamespace(tasks=SimpleNamespace(submissions=submissions))
    old = ended(cluster, 1, name="train")
    stored_after(cluster, KEEP_MS)
    assert [resolved()] == resolve_all(client, "task/train") == [old]
    new = ended(cluster, 1, name="train")
    assert [resolved()] == resolve_all(client, "task/train") == [new]
    cluster.ok(Retry(old))
    assert resolve_all(client, "task/train") == [old, new]


@pytest.mark.parametrize("together", [None, 2])
def test_retry_is_placed_by_its_new_needs(team, cluster, together):
    team.node(memory=100)
    array = team.submit("ann", firm(minutes=1), count=2, together=together)
    first, second = started(cluster)
    retry = Retry(array, {"memory": 200, "cpu": 2000}, 5_000)
    end(cluster, first, exit_code=137)
    assert rejection_code(cluster, retry) == "conflict"
    end(cluster, second, exit_code=137)
    stored_after(cluster, 3 * KEEP_MS)
    cluster.ok(retry)
    assert not started(cluster)
    team.node("large", memory=400)
    assert cluster.round() == {"large": [first, second]}
    assert cluster.cache.nodes["large"].free == {"cpu": 0, "memory": 0}
    assert cluster.cache.queues[int(array)].limit_ms == 15_000


def test_retry_over_a_limit_changes_nothing(team, cluster):
    team.node()
    team.limit(cpu=2000)
    name = team.submit("ann")
    end(cluster, *started(cluster), exit_code=1)
    before = cluster.ask(Show(name))
    assert rejection_code(cluster, Retry(name, {"cpu": 3000})) == "limit_reached"
    assert cluster.ask(Show(name)) == before


@pytest.mark.parametrize("changes", [{"needs": {"gpu": 1}}, {"needs": {"cpu": -1}}, {"time_limit_ms": 0}])
def test_invalid_change_is_rejected(changes):
    with pytest.raises(InvalidInput):
        Retry("1", **changes).validate()
