"""Fair share, the limits of policies, and the reasons of pending tasks, on a real state machine."""

from functools import partial

import pytest

from raftos.scheduler import metrics, placement, shares
from raftos.state.domains import tasks
from raftos.state.domains.access import (
    AttachPolicy,
    ListPolicies,
    Origin,
    PolicyLimits,
    PutUser,
    RemovePolicy,
    SetLimits,
    SetPolicy,
)
from raftos.state.domains.services import PutService, ScaleService, ServiceSettings
from raftos.state.domains.sessions import ExtendSession, OpenSession
from raftos.state.domains.tasks import NUMBER_BITS, Spec, Submit
from raftos.state.domains.triggers import PutTrigger, TriggerSource
from tests.unit.scheduler.planned import TRUE
from tests.unit.scheduler.team import ANN, USERS, needing


@pytest.mark.parametrize("age_ms", [0, 3_600_000])
def test_next_free_slot_goes_to_the_smallest_share(team, age_ms):
    team.node()
    team.submit("ann", count=50)
    assert team.settle() == {"ann": 4}
    team.cluster.now_ms += age_ms
    team.submit("bob")
    team.settle()
    assert team.end_one() == {"ann": 3, "bob": 1}


@pytest.mark.parametrize("cores", [6, 60])
def test_three_full_queues_get_a_third_each(team, cores):
    for user, cpu in zip(USERS, (1000, 1000, 500), strict=True):
        team.submit(user, needing(cpu=cpu), count=100)
    team.node(cores=cores)
    third = {"ann": cores / 3, "bob": cores / 3, "cy": 2 * cores / 3}
    assert team.settle() == pytest.approx(third, rel=0.1)
    team.cluster.change_leader()
    for user in USERS:
        assert team.end_one(user) == pytest.approx(third, rel=0.1)


def test_share_is_that_of_the_dominant_resource(team):
    team.node(cores=4, gpu=1)
    team.submit("ann", needing(gpu=1))
    team.settle()
    team.submit("ann", count=9)
    team.submit("bob", count=9)
    assert team.settle() == {"ann": 1, "bob": 3}


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_least_recent_usage_breaks_a_tie(team, has_new_leader):
    team.node(cores=1)
    team.submit("ann", count=9)
    team.settle()
    team.submit("bob", count=9)
    team.settle()
    assert team.end_one(after_ms=60_000) == {"bob": 1}
    if has_new_leader:
        team.cluster.change_leader()
    assert team.end_one(after_ms=10_000) == {"bob": 1}
    assert team.end_one(after_ms=60_000) == {"ann": 1}


def test_higher_priority_goes_before_a_smaller_share(team):
    team.submit("ann", count=9, priority=60)
    team.submit("bob", count=9)
    team.node()
    assert team.settle() == {"ann": 4}


@pytest.mark.parametrize("large", [{"spec": needing(cpu=3000)}, {"count": 3, "together": 3}])
def test_large_work_keeps_its_turn_while_the_shares_change(team, large):
    """Bob's share stays at one core, while Ann's falls below it as the node empties."""
    team.node()
    team.submit("bob")
    team.submit("ann", count=50)
    team.settle()
    name = team.submit("bob", **large)
    team.cluster.now_ms += placement.RESERVE_AFTER_MS
    team.settle()
    for _ in range(3):
        team.end_one("ann")
    assert team.cluster.ask(tasks.Show(name)).state == "running"


def test_no_node_is_reserved_behind_a_session(team):
    team.node(labels=["tmux"], memory=8 << 30)
    team.cluster.ok(OpenSession(unenforced=True, origin=Origin("user:cy")))
    team.settle()
    team.submit("bob", needing(cpu=4000))
    team.cluster.now_ms += placement.RESERVE_AFTER_MS
    team.submit("ann", count=9)
    assert team.settle() == {"cy": 1, "ann": 3}


def test_short_tasks_are_queued_ahead_only_while_all_rivals_are_short(team):
    team.node(cores=2)
    arrays = [team.submit(user, count=200) for user in ("ann", "bob")]
    team.settle()
    team.cluster.cache.record_duration(int(arrays[0]) << NUMBER_BITS, 30)
    assert team.settle().total() == 2
    team.cluster.cache.record_duration(int(arrays[1]) << NUMBER_BITS, 30)
    assert team.settle().total() > 2


def test_tasks_are_not_queued_ahead_and_recalled_in_a_loop(team):
    """Bob's second pair waits for his first one, so it wants the node without being short of capacity."""
    team.node()
    team.submit("bob", count=4, together=2, parallel=3)
    team.submit("ann", count=9)
    assert team.settle() == {"ann": 2, "bob": 2}


def test_pending_tasks_show_their_position(team):
    team.node(cores=1)
    array, second = team.submit("ann", count=9), team.submit("ann")
    team.settle()
    other = team.submit("bob")
    team.settle()
    assert [team.waits_for(name)[-4:] for name in (other, array, second)] == ["is 1", "is 2", "is 3"]
    team.end_one()
    team.waits_for(other)
    team.cluster.ok(tasks.Cancel(array))
    assert team.waits_for(second) == "free capacity; its position in the queue is 1"
    assert not team.cluster.cache.queues[int(other)].explained


@pytest.mark.parametrize(
    ("resource", "amount", "text"),
    [("cpu", 1000, "2 cores"), ("memory", 1 << 20, "2 MiB of memory"), ("gpu", 1, "2 gpu")],
)
def test_task_over_a_running_limit_waits_and_says_so(team, resource, amount, text):
    team.node(cores=8, gpu=8, memory=1 << 30)
    team.limit(**{resource: 2 * amount})
    name = team.submit("ann", needing(**{resource: amount}), count=9)
    team.submit("bob", needing(**{resource: amount}), count=3)
    assert team.settle() == {"ann": 2, "bob": 3}
    assert team.waits_for(name) == f"its owner's other tasks to end; the policy lab allows {text}"
    team.cluster.change_leader()
    assert team.end_one("ann") == {"ann": 2, "bob": 3}
    team.limit()
    assert team.settle() == {"ann": 5, "bob": 3}


def test_tasks_that_wait_for_a_busy_node_use_no_limit(team):
    team.node()
    team.submit("bob", count=4)
    team.settle()
    team.node("n2")
    team.limit(cpu=4000)
    team.submit("ann", Spec(("true",), where={"node": "n1"}), count=4)
    team.settle()
    team.submit("ann")
    assert team.settle() == {"bob": 4, "ann": 1}


def test_queue_limit_is_checked_without_reading_the_queue(team):
    team.limit(queued=500)
    team.cluster.do(*(Submit(needing(memory=n + 1), origin=ANN) for n in range(500)))
    instructions = []
    team.cluster.machine._db.set_progress_handler(lambda: instructions.append(1), 1)
    assert "500 queued tasks" in team.rejected(Submit(TRUE, origin=ANN))
    team.cluster.machine._db.set_progress_handler(None, 0)
    assert 0 < len(instructions) < 2_000


def test_limit_counts_assignments_in_flight(team):
    team.node()
    team.cluster.round()
    team.limit(cpu=2000)
    team.submit("ann", count=9)
    cluster = team.cluster
    cluster.read(partial(cluster.cache.shares.read_policies, changes=-2))
    first = placement.plan(cluster.cache, cluster.now_ms)
    assert len(first[0].tasks) == 2
    assert placement.plan(cluster.cache, cluster.now_ms, in_flight=first) == []


def test_large_task_does_not_starve_under_its_owners_limit(team):
    team.node()
    team.limit(cpu=2000)
    team.submit("ann", count=2)
    team.settle()
    large = team.submit("ann", needing(cpu=2000))
    small = team.submit("ann", count=9)
    team.end_one(after_ms=placement.RESERVE_AFTER_MS)
    assert "the policy lab" in team.waits_for(small)
    team.end_one()
    assert team.cluster.ask(tasks.Show(large)).state == "running"


def test_task_over_a_lowered_limit_blocks_no_other(team):
    large = team.submit("ann", needing(cpu=3000))
    team.limit(cpu=2000)
    team.submit("ann")
    team.cluster.now_ms += placement.RESERVE_AFTER_MS
    team.node()
    assert team.settle() == {"ann": 1}
    assert team.waits_for(large) == "a higher limit; the policy lab allows 2 cores"


def test_queued_tasks_wait_while_the_grant_is_missing(team):
    team.node(cores=1)
    name = team.submit("ann", count=3)
    team.settle()
    team.cluster.ok(SetPolicy("lab"))
    team.settle()
    assert team.end_one() == {}
    assert team.waits_for(name) == shares.NO_GRANT
    team.cluster.ok(SetPolicy("lab", write=("tasks",)))
    assert team.settle() == {"ann": 1}


@pytest.mark.parametrize("together", [None, 2])
def test_tasks_with_credentials_prefer_private_uids(team, together):
    team.node("a-shared", cores=8)
    team.node("private", cores=2, labels=["private_uids"])
    team.submit("ann", Spec(("true",), access="viewer"), count=2, together=together)
    assert list(team.cluster.round()) == ["private"]
    team.submit("ann", Spec(("true",), access="viewer"), count=2, together=together)
    assert list(team.cluster.round()) == ["a-shared"]


def test_queue_limit_binds_submissions_extensions_and_retries(team):
    team.node(cores=1)
    team.limit(queued=3)
    cancelled = team.submit("ann")
    team.cluster.ok(tasks.Cancel(cancelled))
    array = team.submit("ann", count=3, more=True)
    for command in (Submit(TRUE, origin=ANN), tasks.Extend(array, count=1), tasks.Retry(cancelled)):
        assert "the policy lab limits user:ann to 3 queued tasks" in team.rejected(command)
    team.cluster.ok(tasks.Extend(array))
    team.settle()
    team.submit("ann")


@pytest.mark.parametrize(
    "command",
    [
        Submit(needing(cpu=3000), origin=ANN),
        Submit(needing(gpu=1), origin=ANN),
        Submit(TRUE, count=3, together=3, origin=ANN),
        Submit(TRUE, priority=41, origin=ANN),
        PutService("web", needing(cpu=1000), settings=ServiceSettings(replicas=3), origin=ANN),
        ScaleService("db", 3, origin=ANN),
        PutTrigger("daily", needing(gpu=1), TriggerSource(cron="0 0 * * *"), origin=ANN),
        PutTrigger("daily", TRUE, TriggerSource(cron="0 0 * * *"), count=10, origin=ANN),
        OpenSession(duration_ms=3_600_001, unenforced=True, origin=ANN),
    ],
)
def test_work_that_can_never_fit_is_rejected(team, command):
    team.node(labels=["tmux"], gpu=1, memory=8 << 30)
    team.limit(cpu=2000, gpu=0, queued=9, priority=40, session_ms=3_600_000)
    team.cluster.ok(PutService("db", needing(cpu=1000), origin=ANN))
    assert "the policy lab limits user:ann" in team.rejected(command)


def test_session_cannot_be_extended_past_the_limit(team):
    team.node(labels=["tmux"], memory=8 << 30)
    team.limit(session_ms=3_600_000)
    session = team.cluster.ok(OpenSession(duration_ms=1_800_000, unenforced=True, origin=ANN))["id"]
    team.cluster.ok(ExtendSession(session, 1_800_000, origin=ANN))
    assert "60 minutes" in team.rejected(ExtendSession(session, 60_000, origin=ANN))


def test_highest_limit_applies_and_admins_have_none(team):
    team.limit(priority=10)
    team.limit("unrestricted", priority=30)
    team.cluster.do(AttachPolicy("unrestricted", "user:ann"), PutUser("cy", "admin"))
    shown = [team.cluster.ask(tasks.Show(team.submit(user))).priority for user in USERS]
    assert shown == [30, 30, 50]


def test_limits_outlive_new_grants_but_not_their_policy(team):
    def limits():
        return {each.name: each.limits for each in team.cluster.ask(ListPolicies()).items if each.limits}

    team.cluster.do(
        SetPolicy("old"), SetLimits("old", PolicyLimits(gpu=0)), SetPolicy("old", write=("tasks",))
    )
    assert limits() == {"old": PolicyLimits(gpu=0)}
    team.cluster.ok(RemovePolicy("old"))
    assert team.cluster.do(SetLimits("old", PolicyLimits(gpu=1)))[0].code == "not_found"
    team.cluster.ok(SetPolicy("old"))
    assert limits() == {}


@pytest.mark.parametrize(("limits", "cores"), [({}, 99), ({"cpu": 11_000}, 10)])
def test_pending_resources_leave_out_only_what_a_limit_holds_back(team, limits, cores):
    team.node(cores=1, gpu=2)
    team.limit(gpu=1, **limits)
    team.submit("ann", needing(gpu=1), count=2)
    team.submit("ann", count=99)
    team.settle()
    found = {each.name: each for each in metrics.task_metrics(team.cluster.cache, team.cluster.now_ms)}
    assert [each.value for each in found["raftos_pending_resources"].samples] == [cores, 0, 0]
