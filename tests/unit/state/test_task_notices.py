"""Failed work posts one chat message, and a retry of a trigger's work repairs its run."""

import pytest
from msgspec.structs import replace

from raftos.levels import FAILURE_NOTICES_SINCE
from raftos.state.domains import chat
from raftos.state.domains.access import Origin, PutUser, SetPolicy
from raftos.state.domains.tasks import Cancel, Ending, Finish, Retry, Show, Spec, Submit, task_of
from raftos.state.domains.tasks.causes import Cause
from raftos.state.domains.tasks.job_commands import _DRIVE_FLOW as DRIVER_COMMAND
from raftos.state.domains.tasks.job_commands import DRIVE_TRIGGER as SCHEDULED_COMMAND
from raftos.state.domains.tasks.job_commands import EMPTY_MANIFEST_SHA256
from raftos.state.domains.tasks.notices import QUIET_MS, Notify, PostNotice, due
from raftos.state.domains.tasks.spec import agent_spec
from raftos.state.domains.triggers import FireTrigger, PutTrigger, ShowTrigger, TriggerSource
from raftos.state.domains.triggers.steps import Review
from raftos.state.features import required_level
from tests.unit.enabling import enabled
from tests.unit.state.task_steps import TRUE, assigned, rejection_code, settle

USER = Origin("user:dev")
NOTIFYING = Spec(("convert", "{}"), env={"TOKEN": "hunter2"}, notify="ops")
MANIFEST = "ab" * 32
FLOW = MANIFEST[:16]


@pytest.fixture
def cluster(feeders):
    feeder = feeders()
    enabled(feeder.machine)
    feeder.ok(PutUser("dev", "admin"))
    feeder.ok(chat.Create("ops"))
    yield feeder
    feeder.machine.check()


def submit(cluster, spec=NOTIFYING, origin=USER, **fields):
    return cluster.ok(Submit(spec, owner="dev", origin=origin, **fields))["id"]


def step(cluster, name, generation=0, spec=NOTIFYING, **fields):
    return submit(cluster, spec, key=f"flow/{MANIFEST}/{name}/{generation}", name="nightly", **fields)


def end(cluster, task, code, reason="token hunter2 was rejected"):
    """Run a task's next attempt, or end the one that runs."""
    cluster.now_ms += 10
    if cluster.ask(Show(task)).state == "pending":
        assigned(cluster, task, start=True)
    cluster.ok(Finish((Ending("n1", task_of(task), cluster.ask(Show(task)).attempt, code, reason),)))
    cluster.now_ms += 10


def messages(cluster):
    """Let the leader do all that is due, and return the room's texts."""
    settle(cluster)
    cluster.now_ms += QUIET_MS
    settle(cluster)
    return [each.text for each in cluster.ask(chat.History("ops")).items]


def test_array_posts_once_when_it_has_ended(cluster):
    array = submit(cluster, items=("a.png", 'b"\n\u202e.png', "c.png"))
    end(cluster, f"{array}.2", 3)
    end(cluster, f"{array}.1", 4)
    assert messages(cluster) == []
    end(cluster, f"{array}.3", 0)
    cluster.do(Notify(int(array)), Notify(int(array)))
    cluster.reopen()
    assert messages(cluster) == [
        (
            f'Task "convert" ({array}) failed: 2 of 3 tasks failed, 1 succeeded.\n'
            f'First failure: task {array}.2, item "b\\"\\u000a\\u202e.png": exit code 3.\n'
            f"Details: raftos task ls {array} --state failed"
        )
    ]
    assert cluster.ask(Show(array)).notice == "posted"


@pytest.mark.parametrize(
    ("code", "reason", "cause"),
    [
        (1, "hunter2", "exit code 1"),
        (137, "it used more memory than it requested: hunter2", "it ran out of memory"),
        (None, "cannot set hunter2", "its node could not run it"),
        (None, "hunter2 could not be reached", "its node was lost"),
    ],
)
def test_message_has_no_text_from_the_task(cluster, code, reason, cause):
    end(cluster, submit(cluster, replace(NOTIFYING, losses=0)), code, reason)
    [text] = messages(cluster)
    assert f": {cause}.\n" in text
    assert "hunter2" not in text


def test_success_and_cancellation_post_nothing(cluster):
    succeeded = submit(cluster)
    end(cluster, succeeded, 0)
    cluster.ok(Cancel(submit(cluster)))
    array = submit(cluster, count=2)
    end(cluster, f"{array}.1", 1)
    cluster.ok(Cancel(array))
    assert messages(cluster) == []
    assert cluster.ask(Show(succeeded)).notice == "not needed"


def test_failure_limit_and_failed_dependency_are_failures(cluster):
    array = submit(cluster, replace(NOTIFYING, max_failures=1), count=3)
    submit(cluster, after=(array,))
    end(cluster, f"{array}.1", 1)
    limited, skipped = messages(cluster)
    assert "1 of 3 tasks failed, 2 cancelled" in limited
    assert "a task that it waited for did not succeed" in skipped


@pytest.mark.parametrize("is_leader_first", [True, False])
def test_each_failure_after_a_retry_posts_again(cluster, is_leader_first):
    array = submit(cluster, count=2)
    end(cluster, f"{array}.1", 1)
    end(cluster, f"{array}.2", 1)
    if is_leader_first:
        settle(cluster)
    cluster.ok(Retry(f"{array}.1"))
    end(cluster, f"{array}.1", 0)
    assert len(messages(cluster)) == 1
    cluster.ok(Retry(array))
    end(cluster, f"{array}.2", 7)
    assert len(messages(cluster)) == 2
    assert "exit code 7" in messages(cluster)[1]


def restrict(cluster, *grants):
    cluster.ok(SetPolicy("own", write=("tasks", "trigger:", *grants)))
    cluster.ok(PutUser("dev", "user", policies=("own",)))


def test_room_and_grant_are_checked_at_submission(cluster):
    trigger = PutTrigger("t", NOTIFYING, TriggerSource(cron="@daily"), origin=USER)
    elsewhere = replace(NOTIFYING, notify="missing")
    assert rejection_code(cluster, Submit(elsewhere, origin=USER)) == "not_found"
    assert rejection_code(cluster, replace(trigger, spec=elsewhere)) == "not_found"
    cluster.ok(trigger)
    restrict(cluster, "chat:other")
    assert rejection_code(cluster, Submit(NOTIFYING, origin=USER)) == "denied"
    assert rejection_code(cluster, trigger) == "denied"
    assert cluster.ask(ShowTrigger("t")).state == "suspended"


@pytest.mark.parametrize("cause", ["grant", "archived"])
def test_room_and_grant_are_checked_again_at_use(cluster, cause):
    task = submit(cluster)
    end(cluster, task, 1)
    if cause == "grant":
        restrict(cluster)
    else:
        cluster.ok(chat.Archive("ops"))
    assert messages(cluster) == []
    assert cluster.ask(Show(task)).notice.startswith("not posted: ")
    assert cause in cluster.ask(Show(task)).notice


def test_nodes_need_not_know_the_option():
    assert agent_spec(NOTIFYING).notify is None


def test_flow_posts_once_for_all_steps_and_again_after_a_retry(cluster):
    first = step(cluster, "split", count=2)
    other = step(cluster, "other")
    step(cluster, "sum", after=(first,))
    end(cluster, f"{first}.1", 0)
    end(cluster, f"{first}.2", 2)
    assert messages(cluster) == []
    end(cluster, other, 0)
    assert messages(cluster) == [
        (
            f'Flow "nightly" (run {FLOW}) failed: 1 of 3 steps failed, 1 succeeded, 1 skipped.\n'
            f'First failure: step "split" (1 of 2 tasks failed, 1 succeeded), task {first}.2: exit code 2.\n'
            f"Details: raftos flow show {FLOW}"
        )
    ]
    end(cluster, step(cluster, "late"), 1)
    assert len(messages(cluster)) == 1
    cluster.ok(Retry(first))
    last = step(cluster, "sum", 1, after=(first,))
    end(cluster, f"{first}.2", 0)
    settle(cluster)
    end(cluster, last, 5)
    assert 'step "sum"' in messages(cluster)[1]
    assert "2 of 4 steps failed, 2 succeeded." in messages(cluster)[1]


def test_flow_is_not_over_while_its_driver_waits(cluster):
    failing = step(cluster, "other")
    source = step(cluster, "split")
    argv = ("raftos-job", f"/.jobs/dev/staged/{EMPTY_MANIFEST_SHA256}", *DRIVER_COMMAND, FLOW)
    driver = submit(cluster, Spec(argv), after=(source,))
    end(cluster, failing, 1)
    end(cluster, source, 0)
    assert messages(cluster) == []
    end(cluster, driver, 0)
    assert len(messages(cluster)) == 1


def test_cancelled_flow_posts_nothing(cluster):
    end(cluster, step(cluster, "first"), 1)
    second = step(cluster, "second")
    step(cluster, "third", after=(second,))
    cluster.ok(Cancel(second))
    assert messages(cluster) == []


def fired(cluster, notify="ops"):
    """Fire a trigger whose run submits other work, and return that run with its credential's origin."""
    spec = Spec(("raftos-job", f"/.jobs/dev/pinned/{MANIFEST}", *SCHEDULED_COMMAND), notify=notify)
    cluster.ok(PutTrigger("thumbs", spec, TriggerSource(cron="@daily"), owner="dev", origin=USER))
    run = cluster.ok(FireTrigger("thumbs", origin=USER))["id"]
    return run, Origin("user:dev", delegate=f"task:{run}")


def is_failing(cluster):
    cluster.ok(Review("thumbs", 1))
    return cluster.ask(ShowTrigger("thumbs")).failing


@pytest.mark.parametrize("is_step", [True, False])
def test_each_run_of_a_trigger_posts_the_counts_of_its_array(cluster, is_step):
    for night in (1, 2):
        run, origin = fired(cluster)
        key = f"flow/{str(night) * 64}/thumbs/0" if is_step else None
        array = submit(cluster, TRUE, origin, count=2, key=key)
        end(cluster, f"{array}.1", 0)
        end(cluster, f"{array}.2", 9)
        assert len(messages(cluster)) == night - 1
        end(cluster, run, 1)
        assert is_failing(cluster)
        [text] = messages(cluster)[night - 1 :]
        assert text.startswith(f'Trigger "thumbs" (run {run}) failed: 1 of 2 tasks failed, 1 succeeded.')
        assert text.endswith(f"raftos task ls {array} --state failed")
        cluster.ok(Retry(array))
        assert is_failing(cluster)
        end(cluster, f"{array}.2", 0)
        assert not is_failing(cluster)


@pytest.mark.parametrize(("code", "count"), [(1, 0), (124, 1)])
def test_cancelled_work_of_a_trigger_is_reported_only_at_its_time_limit(cluster, code, count):
    run, origin = fired(cluster)
    cluster.ok(Cancel(submit(cluster, TRUE, origin)))
    end(cluster, run, code)
    assert len(messages(cluster)) == count


def test_run_that_submits_nothing_reports_itself(cluster):
    run, _ = fired(cluster)
    end(cluster, run, 2)
    [text] = messages(cluster)
    assert text.endswith(f"which submits the work: exit code 2.\nDetails: raftos task show {run}")


def test_trigger_stops_failing_once_its_whole_flow_has_succeeded(cluster):
    run, origin = fired(cluster, notify=None)
    first = step(cluster, "first", spec=TRUE, origin=origin)
    step(cluster, "second", spec=TRUE, origin=origin, after=(first,))
    end(cluster, first, 1)
    settle(cluster)
    end(cluster, run, 1)
    cluster.ok(Retry(first))
    end(cluster, first, 0)
    assert is_failing(cluster)
    end(cluster, step(cluster, "second", 1, spec=TRUE, after=(first,)), 0)
    assert not is_failing(cluster)
    assert cluster.ask(ShowTrigger("thumbs")).last.state == "succeeded"
    assert messages(cluster) == []


def test_previous_level_lacks_the_option_and_still_runs_flows(feeders):
    cluster = feeders()
    enabled(cluster.machine, FAILURE_NOTICES_SINCE - 1)
    cluster.ok(PutUser("dev", "admin"))
    cluster.ok(chat.Create("ops"))
    assert required_level(Submit(NOTIFYING)) >= FAILURE_NOTICES_SINCE
    run, origin = fired(cluster, notify=None)
    first = step(cluster, "first", spec=TRUE, origin=origin)
    end(cluster, first, 1)
    end(cluster, run, 1)
    cluster.ok(Retry(first))
    assert is_failing(cluster)
    assert messages(cluster) == []


def test_cause_is_the_leaders_and_not_the_text(cluster):
    task = submit(cluster)
    assigned(cluster, task, start=True)
    cluster.ok(Finish((Ending("n1", task_of(task), 1, 137, "any other words", cause=Cause.MEMORY),)))
    assert "it ran out of memory" in messages(cluster)[0]


def test_leader_words_the_notice_and_posts_it_once(cluster):
    task = submit(cluster)
    end(cluster, task, 1)
    cluster.ok(Notify(int(task)))
    assert cluster.ask(Show(task)).notice == "due"
    _, [command] = cluster.machine.local_reader().at_once(lambda db: due(db, cluster.now_ms))
    cluster.do(PostNotice(command.id, command.revision, "other words"), command)
    assert messages(cluster) == ["other words"]
    assert cluster.ask(Show(task)).notice == "posted"
