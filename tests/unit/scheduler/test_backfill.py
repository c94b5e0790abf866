"""Tasks use the idle room on reserved nodes, as far as they cannot delay the reservation."""

import re

import pytest

from raftos.scheduler import placement
from tests.unit.scheduler.reservations import DAY, blocked_group, reasons, spec, started
from tests.unit.scheduler.task_mix import MINUTE_MS, run_mix


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_task_that_ends_in_time_overtakes_longer_ones(cluster, has_new_leader):
    group, _ = blocked_group(cluster, DAY)
    cluster.now_ms += 60 * MINUTE_MS
    endless, _, in_time = (cluster.submit(spec(1, minutes)) for minutes in (None, DAY - 59, DAY - 61))
    if has_new_leader:
        cluster.change_leader()
    assert started(cluster) == [in_time]
    assert re.search(rf"reserved for task {group} until [-\d]+ \d\d:\d\d UTC", reasons(cluster)[endless])
    assert "reserved for it until" in reasons(cluster)[group]


def test_endless_tasks_get_only_what_the_group_leaves_over(cluster):
    group, running = blocked_group(cluster, DAY)
    cluster.submit(spec(0.25), count=40)
    assert len(started(cluster)) == 8
    assert not started(cluster)
    for node, [task] in running.items():
        cluster.end(node, task, exit_code=0)
    assert started(cluster) == [f"{group}.{number}" for number in range(1, 5)]


def test_short_tasks_run_beside_endless_ones_and_delay_the_group_once(cluster):
    group, running = blocked_group(cluster, None)
    long = cluster.submit(spec(1, 12))
    cluster.submit(spec(1, 10), count=100)
    short = cluster.round()
    assert [len(each) for each in short.values()] == [3] * 4
    cluster.end("n0", short["n0"].pop(), exit_code=0)
    assert (
        f"reserved for task {group}, but it could start now with a --time-limit of up to 10m"
        in reasons(cluster)[long]
    )
    cluster.now_ms += MINUTE_MS
    for node, [task] in running.items():
        cluster.end(node, task, exit_code=0)
    for node, task in [(node, task) for node, names in short.items() for task in names]:
        assert not started(cluster)
        cluster.end(node, task, exit_code=0)
    assert started(cluster) == [f"{group}.{number}" for number in range(1, 5)]


def test_distant_time_limit_does_not_starve_a_large_task(cluster):
    cluster.node("busy", cores=2)
    cluster.submit(spec(2, DAY))
    cluster.round()
    cluster.node("churning", cores=2)
    small = cluster.submit(spec(1))
    cluster.round()
    large = cluster.submit(spec(1), count=2, together=2)
    cluster.now_ms += placement.RESERVE_AFTER_MS
    cluster.submit(spec(1), count=9)
    assert not started(cluster)
    cluster.end("churning", small, exit_code=0)
    assert started(cluster) == [f"{large}.1", f"{large}.2"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_first_group_starts_by_the_named_time(cluster, seed):
    found = run_mix(cluster, seed, nodes=4, waiting=20, count=300)
    assert found.promises > 3
    assert found.late == 0
