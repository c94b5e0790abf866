"""How long retries wait and when they go first, also under a new leader and at feature level 10."""

from contextlib import closing
from datetime import UTC, datetime

import pytest

from raftos.agent.outcomes import ended_of
from raftos.agent.supervisor_client import End, Ended
from raftos.levels import LEVEL
from raftos.state.domains import triggers
from raftos.state.domains.access import Origin
from raftos.state.domains.tasks import MAX_BULK, Cancel, Extend, Retry, Show
from tests.unit.scheduler import retry_scenarios
from tests.unit.scheduler.planned import Cluster
from tests.unit.scheduler.task_mix import MINUTE_MS
from tests.unit.scheduler.team import end, end_all, firm, nodes_after, start, started
from tests.unit.state.task_steps import settle

at_level_10 = pytest.mark.parametrize("cluster", [10], indirect=True)


@pytest.fixture
def cluster(request, tmp_path):
    with closing(Cluster(tmp_path / "state", getattr(request, "param", LEVEL))) as made:
        yield made


@pytest.fixture(params=[False, True], ids=["one leader", "new leaders"])
def has_elections(request):
    return request.param


@pytest.fixture
def elect(cluster, has_elections):
    return cluster.change_leader if has_elections else lambda: None


def start_beside_a_full_node(team, spec, cores=4, **options):
    team.node("full")
    start(team, firm(4))
    team.node("free", cores)
    return start(team, spec, **options)


@at_level_10
@pytest.mark.parametrize("size", [None, 2])
@pytest.mark.parametrize(
    ("ending", "minutes"),
    [
        ({"reason": "time_limit", "exit_code": 143}, 1),
        ({"reason": "memory_limit", "exit_code": 137}, 1),
        ({"reason": "exited", "exit_code": 1, "node_oom": True}, 1),
        ({"reason": "exited", "exit_code": 137}, 60),
    ],
)
def test_limit_is_no_evidence_against_a_node(team, cluster, elect, size, ending, minutes):
    start_beside_a_full_node(team, firm(retries=1), count=size, together=size)
    report = ended_of(Ended(run="1-1", end=End(message="its last line", **ending)))
    end_all(cluster, "free", report.exit_code, report.reason)
    elect()
    assert not nodes_after(cluster, minutes - 0.1)
    assert nodes_after(cluster, 0.2) == ["free"]


@at_level_10
@pytest.mark.parametrize("exit_codes", [(0, 1), (1, 0)])
def test_success_of_its_array_clears_the_node(team, cluster, elect, exit_codes):
    array = start_beside_a_full_node(team, firm(retries=1), count=2)
    for number, exit_code in enumerate(exit_codes, 1):
        end(cluster, f"{array}.{number}", exit_code=exit_code)
        elect()
    assert nodes_after(cluster, 1.1) == ["free"]


def test_last_retry_avoids_only_the_node_with_evidence(team, cluster, elect):
    start_beside_a_full_node(team, firm(retries=2))
    end_all(cluster, "free", 1)
    team.node("slow")
    assert nodes_after(cluster, 0.1) == ["slow"]
    end_all(cluster, "slow", 124)
    elect()
    assert nodes_after(cluster, 1.1) == ["slow"]


@at_level_10
@pytest.mark.parametrize(("delay_ms", "skipped"), [(None, 1), (150_000, 2)])
def test_next_occurrence_ends_the_wait_but_not_the_delay(team, has_elections, delay_ms, skipped):
    options = {"has_elections": has_elections, "minutes": 5, "retry_delay_ms": delay_ms}
    assert retry_scenarios.skipped_occurrences(team, **options) == skipped


def test_task_cannot_pose_as_a_scheduled_run(team, cluster):
    source = triggers.TriggerSource(cron="* * * * *")
    cluster.ok(triggers.PutTrigger("report", firm(), source, origin=Origin("cluster")))
    start_beside_a_full_node(team, firm(retries=1, env={"RAFTOS_TRIGGER_NAME": "report"}))
    end_all(cluster, "free", 1)
    assert not nodes_after(cluster, 5)


@at_level_10
def test_single_tasks_succeed_beside_broken_nodes(team, has_elections):
    assert retry_scenarios.successes_beside_broken_nodes(team, has_elections=has_elections) == 12


@at_level_10
def test_show_gives_the_end_of_each_wait(team, cluster, elect):
    task = start_beside_a_full_node(team, firm(retries=1, retry_delay_ms=MINUTE_MS))
    end_all(cluster, "free", 1)
    ready_ms = cluster.now_ms + MINUTE_MS
    assert cluster.ask(Show(task)).retry_at_ms == ready_ms
    elect()
    assert not nodes_after(cluster, 1)
    until = datetime.fromtimestamp(ready_ms // 1000 + 3600, UTC)
    assert team.waits_for(task).endswith(f"until {until:%Y-%m-%d %H:%M:%S} UTC")


@pytest.mark.parametrize("minutes", [1, 11], ids=["in the delay", "after it"])
@pytest.mark.parametrize(("size", "part"), [(None, ""), (2, ""), (2, ".2")])
def test_request_ends_the_wait_and_adds_no_attempt(team, cluster, elect, size, part, minutes):
    spec = firm(retries=1, retry_delay_ms=10 * MINUTE_MS)
    task = start_beside_a_full_node(team, spec, count=size, together=size)
    end_all(cluster, "free", 1)
    assert not nodes_after(cluster, minutes)
    assert cluster.ok(Retry(task + part))["count"] == (size or 1)
    elect()
    assert len(started(cluster)) == (size or 1)
    end_all(cluster, "free", 1)
    settle(cluster)
    assert cluster.ask(Show(task)).state == "failed"


def test_ended_wait_does_not_shorten_the_next(team, cluster, elect):
    task = start_beside_a_full_node(team, firm(retries=2, retry_delay_ms=10 * MINUTE_MS))
    end_all(cluster, "free", 1)
    cluster.now_ms += 5 * MINUTE_MS
    cluster.ok(Retry(task))
    assert started(cluster)
    end_all(cluster, "free", 1)
    team.node("new")
    elect()
    assert not nodes_after(cluster, 9.9)
    assert nodes_after(cluster, 0.2) == ["new"]


@pytest.mark.parametrize(
    ("cluster", "changes"), [(10, {}), (LEVEL, {"time_limit_ms": 1_000})], indirect=["cluster"]
)
def test_rejected_request_leaves_the_wait(team, cluster, changes):
    task = start_beside_a_full_node(team, firm(retries=1))
    end_all(cluster, "free", 1)
    [result] = cluster.do(Retry(task, **changes))
    assert result.code == "conflict"
    assert not nodes_after(cluster, 5)


def test_retry_of_cancelled_tasks_leaves_the_waits_of_others(team, cluster):
    array = start_beside_a_full_node(team, firm(retries=1), count=1, more=True)
    end_all(cluster, "free", 1)
    cluster.ok(Extend(array, count=MAX_BULK))
    cluster.do(*(Cancel(f"{array}.{number + 2}") for number in range(MAX_BULK)))
    assert cluster.ok(Retry(array)) == {"id": array, "count": MAX_BULK, "more": False}
    assert cluster.ask(Show(f"{array}.1")).retry_at_ms > cluster.now_ms


@at_level_10
@pytest.mark.parametrize(("max_failures", "number"), [(None, 2), (3, 1)])
def test_retry_goes_first_only_with_a_failure_limit(team, cluster, elect, max_failures, number):
    team.node(cores=1)
    array = start(team, firm(retries=1, max_failures=max_failures), count=5)
    end_all(cluster, "n1", 1)
    cluster.now_ms += MINUTE_MS
    elect()
    assert started(cluster) == [f"{array}.{number}"]


def test_failing_array_reaches_its_limit_early(team, has_elections):
    assert retry_scenarios.attempts_of_failing_array(team, has_elections=has_elections) <= 25


def test_retry_goes_first_only_until_the_first_success(team, cluster, elect):
    team.node()
    array = start(team, firm(retries=1, max_failures=3), count=5, parallel=1)
    end_all(cluster, "n1", 0)
    assert started(cluster) == [f"{array}.2"]
    end_all(cluster, "n1", 1)
    cluster.now_ms += MINUTE_MS
    elect()
    assert started(cluster) == [f"{array}.3"]


@pytest.mark.parametrize("first_failure", [2, 7])
def test_array_that_has_worked_outlasts_an_outage(team, cluster, has_elections, first_failure):
    def outcome(_node, count):
        return 400, 1 if first_failure <= count < first_failure + 40 else 0

    team.node()
    array = team.submit("ann", firm(retries=2, max_failures=3), count=60, parallel=2)
    retry_scenarios.run(cluster, outcome, seconds=40, step_ms=400, has_elections=has_elections)
    assert cluster.ask(Show(array)).states == {"succeeded": 60}


@pytest.mark.parametrize("broken", ["ab", "bd"])
def test_broken_nodes_do_not_swap_their_last_retries(team, cluster, has_elections, broken):
    def outcome(node, _count):
        return (2_000, 1) if node in broken else (8_000, 0)

    for name in "abcd":
        team.node(name, cores=1)
    array = team.submit("ann", firm(retries=1, max_failures=2), count=10)
    retry_scenarios.run(cluster, outcome, seconds=80, step_ms=1_000, has_elections=has_elections)
    assert cluster.ask(Show(array)).states == {"succeeded": 10}


def test_array_that_fails_on_every_node_is_cancelled_without_a_long_wait(team, cluster, has_elections):
    for name in "abcd":
        team.node(name, cores=1)
    array = team.submit("ann", firm(retries=1, max_failures=2), count=10)
    retry_scenarios.run(
        cluster, lambda *_: (2_000, 1), seconds=20, step_ms=1_000, has_elections=has_elections
    )
    assert cluster.ask(Show(array)).state == "failed"


def test_waiting_retries_block_neither_first_attempts_nor_ready_retries(team, cluster, elect):
    array = start_beside_a_full_node(team, firm(retries=1, max_failures=3), cores=100, count=110)
    end_all(cluster, "free", 1)
    cluster.now_ms += MINUTE_MS
    elect()
    assert started(cluster) == [f"{array}.{number}" for number in range(101, 111)]
    cluster.ok(Retry(f"{array}.100"))
    later = []
    for _ in range(4):
        cluster.now_ms += 1_000
        later += started(cluster)
    assert later == [f"{array}.100"]
