"""`retry_delay_ms` and `max_failures`."""

import pytest

from raftos.errors import InvalidInput
from raftos.rpc.agents import Heartbeat
from raftos.state.domains.tasks import Ending, Extend, Finish, Retry, Show, Submit, task_of
from tests.unit.scheduler.team import end, firm, started


@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize("delay_ms", [1, 600_000])
def test_every_retry_waits_for_the_delay(team, cluster, size, delay_ms):
    team.node()
    team.submit("ann", firm(retries=2, retry_delay_ms=delay_ms), count=size, together=size)
    tasks = started(cluster)
    for _ in range(2):
        end(cluster, *tasks, exit_code=1)
        assert not started(cluster)
        cluster.now_ms += delay_ms - 1
        assert not started(cluster)
        cluster.now_ms += 1
        assert started(cluster) == tasks


def test_array_stops_at_the_limit_and_can_be_retried(team, cluster):
    team.node()
    array = team.submit("ann", firm(max_failures=2), count=10)
    first, second, *others = started(cluster)
    end(cluster, first, exit_code=1)
    [fifth] = started(cluster)
    end(cluster, second, exit_code=1)
    assert not cluster.round()
    end(cluster, *others, fifth, exit_code=143)
    assert cluster.ask(Show(array)).states == {"failed": 2, "cancelled": 8}
    cluster.ok(Retry(array))
    end(cluster, started(cluster)[0], exit_code=1)
    assert started(cluster)


def test_failure_with_a_retry_left_does_not_count(team, cluster):
    team.node()
    team.submit("ann", firm(max_failures=1, retries=1), count=10)
    end(cluster, *started(cluster), exit_code=1)
    assert len(started(cluster)) == 4


def test_failed_group_counts_once(team, cluster):
    team.node(cores=2)
    array = team.submit("ann", firm(max_failures=2), count=10, together=2)
    for _ in range(2):
        end(cluster, *started(cluster), exit_code=1)
    assert cluster.ask(Show(array)).states == {"failed": 2, "cancelled": 8}


def test_large_arrays_reach_the_limit_in_one_command(team, cluster):
    team.node()
    arrays = [
        team.submit("ann", firm(max_failures=1), count=count, parallel=1, more=count == 1000)
        for count in (1000, 5, 1)
    ]
    cluster.ok(Extend(arrays[0], count=200))
    cluster.ok(Finish(tuple(Ending("n1", task, 1, 1) for task in sorted(map(task_of, started(cluster))))))
    assert not started(cluster)
    assert {cluster.ask(Show(array)).state for array in arrays} == {"failed"}
    assert "--max-failures 1" in cluster.ask(Show(f"{arrays[0]}.1200")).reason
    assert not cluster.cache.queues


def test_array_gets_all_its_tasks_before_it_is_cancelled(team, cluster):
    team.node()
    array = team.submit("ann", firm(max_failures=1), count=1, more=True)
    end(cluster, *started(cluster), exit_code=1)
    cluster.ok(Extend(array, count=9))
    assert cluster.ask(Show(array)).states == {"failed": 1, "cancelled": 9}


def test_older_agents_run_such_tasks(cluster):
    cluster.node("n1")
    cluster.submit(firm(retry_delay_ms=0, max_failures=1))
    cluster.round()
    assert [each.spec for each in cluster.agents().respond(Heartbeat(agent="id-n1")).assigned] == [firm()]


@pytest.mark.parametrize("option", [{"max_failures": 0}, {"retry_delay_ms": -1}, {"retry_delay_ms": 2**62}])
def test_value_out_of_range_is_rejected(option):
    with pytest.raises(InvalidInput):
        Submit(firm(**option)).validate()
