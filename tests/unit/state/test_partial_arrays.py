"""An array that was closed before it got its last part never succeeds."""

import pytest

from raftos.levels import WHOLE_ARRAYS_SINCE
from raftos.state.domains.tasks import Cancel, Extend, Retry, Show, Submit
from tests.unit.enabling import enabled
from tests.unit.state.task_steps import TRUE, rejection_code, run, settle


@pytest.fixture
def cluster(feeder):
    enabled(feeder.machine)
    yield feeder
    feeder.machine.check()


def after_failed_task(cluster, *, more):
    """Return an array whose prerequisite has failed."""
    first = cluster.ok(Submit(TRUE))["id"]
    array = cluster.ok(Submit(TRUE, count=2, more=True, after=(first,)))["id"]
    cluster.ok(Extend(array, count=1, more=more))
    run(cluster, first, exit_code=1)
    settle(cluster)
    return array


@pytest.mark.parametrize("suffix", ["", ".1"])
def test_retry_is_rejected_after_the_prerequisite_failed_during_the_submission(cluster, suffix):
    array = after_failed_task(cluster, more=True)
    assert rejection_code(cluster, Retry(array + suffix)) == "conflict"
    assert cluster.ask(Show(array)).states == {"failed": 3}


def test_retry_is_rejected_after_a_cancellation_during_the_submission(cluster):
    array = cluster.ok(Submit(TRUE, count=2, more=True))["id"]
    cluster.ok(Cancel(array))
    assert rejection_code(cluster, Retry(array)) == "conflict"


def test_whole_array_is_retried(cluster):
    array = after_failed_task(cluster, more=False)
    assert cluster.ok(Retry(array))["count"] == 3


def test_array_can_be_retried_while_it_grows(cluster):
    array = cluster.ok(Submit(TRUE, count=1, more=True))["id"]
    run(cluster, f"{array}.1", exit_code=1)
    assert cluster.ok(Retry(array))["count"] == 1


def test_cancelled_array_whose_first_part_succeeded_is_no_success(cluster):
    array = cluster.ok(Submit(TRUE, count=1, more=True))["id"]
    run(cluster, f"{array}.1", exit_code=0)
    cluster.ok(Cancel(array))
    assert cluster.ask(Show(array)).state == "cancelled"
    dependent = cluster.ok(Submit(TRUE, after=(array,)))["id"]
    settle(cluster)
    assert cluster.ask(Show(dependent)).state == "failed"


def test_earlier_level_replays_the_retry(feeder):
    enabled(feeder.machine, WHOLE_ARRAYS_SINCE - 1)
    array = after_failed_task(feeder, more=True)
    assert feeder.ok(Retry(array))["count"] == 3
