"""The trigger planner against the real state."""

import json
from datetime import datetime

import pytest

from raftos.client.triggers import preview
from raftos.rpc.cluster import Alarm
from raftos.scheduler.triggers import planner
from raftos.scheduler.triggers.planner import TriggerPlanner
from raftos.state import events
from raftos.state.domains import access, agents, kv, tasks, triggers
from raftos.state.domains.access import Origin
from raftos.state.domains.tasks.lifecycle import decode_kept
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder

ANN, ADMIN, EVERY_SECOND = Origin("user:ann"), Origin("cluster"), "* * * * * *"


class World(Feeder):
    def add(self, name="job", overlap="allow", origin=ADMIN, **source):
        self.ok(
            triggers.PutTrigger(
                name, tasks.Spec(("true",)), triggers.TriggerSource(**source), overlap, origin=origin
            )
        )

    def plan(self, leader, alarms=(), leading_ms=0):
        return self.reader.at_once(lambda db: leader.plan(db, self.now_ms, alarms, leading_ms))[1]

    def wait(self, seconds=1, leader=None, **seen):
        """Without `leader`, a new one plans."""
        self.now_ms += seconds * 1000
        leader = leader or TriggerPlanner(1)
        while commands := self.plan(leader, **seen):
            for command in commands:
                self.ok(command)
            leader.confirm()
        leader.confirm()
        return self.ask(triggers.ShowTrigger("job"))

    def data(self):
        rows = self.reader.at_once(lambda db: db.execute("SELECT kept FROM submissions").fetchall())[1]
        return [json.loads(decode_kept(blob).spec.env["RAFTOS_TRIGGER_DATA"]) for (blob,) in rows]


@pytest.fixture
def world(tmp_path):
    made = World(tmp_path)
    enabled(made.machine)
    made.now_ms += 90_000 - made.now_ms % 60_000
    made.reader = made.keep_reader()
    made.ok(access.PutUser("ann", "user", policies=("unrestricted",)))
    yield made
    made.close()


@pytest.mark.parametrize("cron", ["30 2 * * *", "0 30 2 * * *"])
@pytest.mark.parametrize(
    ("after", "expected"),
    [
        ("2027-03-28", ["28 03:00+0200", "29 02:30+0200"]),
        ("2027-03-28T03:00", ["29 02:30+0200", "30 02:30+0200"]),
        ("2027-10-31", ["31 02:30+0200", "01 02:30+0100"]),
        ("2027-10-31T02:10+01:00", ["01 02:30+0100", "02 02:30+0100"]),
    ],
)
def test_fixed_time_fires_once_on_daylight_saving_days(cron, after, expected):
    times = preview(cron, zone="Europe/Berlin", after=datetime.fromisoformat(after), count=2)
    assert [f"{each:%d %H:%M%z}" for each in times] == expected


@pytest.mark.parametrize(
    ("catch_up", "minutes", "fired"), [("none", 5, 0), ("last", 5, 1), ("all", 5, 5), ("all", 500_000, 100)]
)
def test_catch_up_runs_the_latest_missed_times(world, catch_up, minutes, fired):
    world.add(cron="* * * * *", catch_up=catch_up)
    found = world.wait(60 * minutes)
    assert found.fired == fired
    assert ("missed" in found.warning) == (fired < minutes)
    assert [world.now_ms - run.time_ms for run in found.runs] == [
        30_000 + 60_000 * n for n in range(min(fired, 20))
    ]


@pytest.mark.parametrize(
    ("overlap", "counts"), [("skip", (1, 0, 109)), ("queue", (1, 100, 9)), ("allow", (110, 0, 0))]
)
def test_overlap(world, overlap, counts):
    world.add(cron=EVERY_SECOND, overlap=overlap)
    *_, found = (world.wait(10) for _ in range(11))
    assert (found.fired, found.queued, found.skipped) == counts
    world.ok(tasks.Cancel(found.last.task))
    assert world.wait().fired == found.fired + 1
    world.ok(triggers.RemoveTrigger("job"))


def test_occurrence_planned_by_two_leaders_runs_once(world):
    world.add(cron=EVERY_SECOND)
    world.now_ms += 1000
    _, second = world.do(*world.plan(TriggerPlanner(1)), *world.plan(TriggerPlanner(2)))
    assert second.code == "conflict"
    assert world.wait(0).fired == 1


def test_pause_and_revocation_stop_runs(world):
    world.add(cron=EVERY_SECOND, origin=ANN)
    world.add("other", alarm="DOWN")
    assert world.do(triggers.FireTrigger("other", ANN))[0].code == "denied"
    world.ok(triggers.PauseTrigger("job", ANN))
    assert world.wait(5).fired == 0
    world.ok(triggers.ResumeTrigger("job", ANN))
    assert world.wait().fired == 1
    world.do(access.RemoveUser("ann"), access.PutUser("ann", "user"))
    assert world.wait().state == "suspended"
    assert world.wait().fired == 1


def test_events_are_coalesced_and_limited_to_the_owners_grants(world):
    world.ok(access.SetPolicy("own", write=("kv:in/ann", "kv:out", "tasks", "trigger:job")))
    world.ok(access.PutUser("ann", "user", policies=("own",)))
    world.ok(kv.Put("in/ann0", b""))
    world.add(event="kv", prefix="in/", origin=ANN)
    world.ok(kv.Put("in/bob", b""))
    assert world.wait().fired == 0
    world.do(*(kv.Put(key, b"") for key in ("in/ann2", "in/bob", "out", "in/ann1")))
    assert world.wait().fired == world.wait().fired == 1
    assert [each["key"] for each in world.data()[0]["events"]] == ["in/ann2", "in/ann1"]
    world.do(*(kv.Put(f"in/ann{n:0200}", b"") for n in range(200)))
    world.wait()
    assert [each["complete"] for each in world.data()] == [True, False]


@pytest.mark.parametrize("is_read", [True, False])
def test_only_unread_events_that_expire_are_a_gap(world, monkeypatch, is_read):
    monkeypatch.setattr(events, "KEEP_REVISIONS", 20)
    monkeypatch.setattr(planner, "CHECKPOINT_REVISIONS", 5)
    world.add(event="chat")
    leader = TriggerPlanner(1)
    for _ in range(events.SWEEP_INDEXES):
        world.ok(kv.Put("other", b""))
        if is_read:
            world.wait(leader=leader)
    assert bool(world.wait().warning) != is_read
    assert world.data() == ([] if is_read else [{"events": [], "complete": False}])


def test_alarm_fires_once_per_node_until_it_clears(world):
    world.add(alarm="DOWN")
    steps = [("a", 0, 1), ("", 0, 1), ("a", 0, 1), ("ab", 0, 2), ("b", 60_000, 2), ("ab", 0, 3)]
    for nodes, leading_ms, fired in steps:
        assert (
            world.wait(alarms=[Alarm("DOWN", "", node) for node in nodes], leading_ms=leading_ms).fired
            == fired
        )


@pytest.mark.slow
def test_idle_triggers_add_no_log_entries(world):
    sources = [{"cron": "@yearly"}, {"event": "kv"}, {"alarm": "DOWN"}] * 334
    for number, source in enumerate(sources):
        world.add(f"job{number or ''}", **source)
    index, leader = world.machine.applied_index, TriggerPlanner(1)
    for _ in range(3):
        world.wait(7_200, leader)
    assert world.machine.applied_index == index


def test_schedule_that_a_clock_error_moved_ahead_is_reported_until_resumed(world):
    world.add(cron="@daily")
    leader, right_ms = TriggerPlanner(1), world.now_ms
    for command in world.reader.at_once(lambda db: leader.plan(db, right_ms + 10**11, (), 0))[1]:
        world.ok(command)
    world.wait(leader=leader)
    assert [each.name for each in leader.ahead_of(world.now_ms)] == ["job"]
    world.ok(triggers.PauseTrigger("job", origin=ADMIN))
    world.ok(triggers.ResumeTrigger("job", origin=ADMIN))
    world.wait(leader=leader)
    assert not leader.ahead_of(world.now_ms)


def fired_at(world, later_s, alarms=()):
    """The number of runs after a round in which the leader's clock is `later_s` ahead."""
    leader, wall_ms = TriggerPlanner(1, "n1"), world.now_ms + 1000 * later_s
    for command in world.reader.at_once(lambda db: leader.plan(db, wall_ms, alarms, 60_000))[1]:
        world.ok(command)
    return world.ask(triggers.ShowTrigger("job")).fired


@pytest.mark.slow
@pytest.mark.parametrize(("jump_s", "runs"), [(3_600, 2), (150_000_000, 2), (150_000_000, 30)])
def test_schedule_continues_once_the_clock_is_corrected(world, jump_s, runs):
    world.add(cron="* * * * *", catch_up="last")
    for later_s in (60, *range(jump_s, jump_s + 60 * (runs - 1), 60)):
        fired_at(world, later_s)
    assert [fired_at(world, each, [Alarm("CLOCK_SKEW", "", "n1")]) for each in (60, 120)] == [runs, runs]
    assert [fired_at(world, each, [Alarm("CLOCK_SKEW", "", "n2")]) for each in (60, 120)] == [runs, runs + 1]
    for minute in range(3, 30):  # The early runs leave the history.
        fired = fired_at(world, 60 * minute)
    assert fired_at(world, jump_s) == fired == runs + 28


@pytest.mark.parametrize("catch_up", ["none", "last", "all"])
def test_schedule_that_had_not_run_before_a_jump_continues(world, catch_up):
    world.add(cron="* * * * *", catch_up=catch_up)
    early = fired_at(world, 150_000_000)
    early += world.ask(triggers.ShowTrigger("job")).queued
    for later_s, new in ((0, 0), (30, 1)):
        assert fired_at(world, later_s) + world.ask(triggers.ShowTrigger("job")).queued == early + new


@pytest.mark.slow
@pytest.mark.parametrize(("runs", "wrong_hour"), [(3, -1000), (60, -1000), (60, 5), (60, 50)])
def test_clock_that_is_behind_fires_no_old_time(world, runs, wrong_hour):
    world.add(cron="0 * * * *", catch_up="last")
    for hour in (*range(runs + 1), *range(wrong_hour, wrong_hour + 3), runs):
        fired = fired_at(world, 3600 * hour)
    assert (fired, fired_at(world, 3600 * (runs + 1))) == (runs, runs + 1)


@pytest.mark.parametrize("minutes", [5, 30])
def test_clock_that_is_set_back_repeats_no_time(world, minutes):
    world.add(cron="* * * * *", catch_up="all")
    for later_s in 2 * [*range(0, 60 * minutes + 1, 60)]:
        fired = fired_at(world, later_s)
    assert (fired, fired_at(world, later_s + 60)) == (minutes, minutes + 1)


def start(world, run):
    world.do(agents.Register(1, "id1", "n1"))
    world.ok(tasks.Assign(1, (tasks.Assignment("n1", (tasks.task_of(run),), start=True),)))


def finish(world, run, code, attempt=1):
    start(world, run)
    world.ok(tasks.Finish((tasks.Ending("n1", tasks.task_of(run), attempt, code),)))


def fire(world, name="job"):
    world.ok(triggers.FireTrigger(name, ADMIN))
    return world.ask(triggers.ShowTrigger(name)).last.task


def test_outcomes_outlast_their_tasks_and_a_success_clears_the_failure(world):
    world.add(cron="@yearly")
    for code in (0, 3):
        finish(world, fire(world), code)
        assert world.wait().failing == bool(code)
    ended = world.reader.at_once(lambda db: db.execute("SELECT id, ended_ms FROM submissions").fetchall())[1]
    world.ok(tasks.Trim(tuple(ended)))
    found = world.wait()
    assert [(run.state, run.reason) for run in found.runs] == [("failed", "exit code 3"), ("succeeded", "")]
    assert world.data() == []
    assert found.failing is True
    assert found.succeeded_ms
    finish(world, run := fire(world), 1)
    world.wait()
    world.ok(tasks.Retry(run))
    assert world.wait().failing
    finish(world, run, 0, attempt=2)
    assert not world.wait().failing


@pytest.mark.parametrize("position", [0, 1, triggers.KEPT_RUNS - 1])
def test_failure_is_noticed_after_more_overlapping_runs_than_are_listed(world, position):
    world.add(cron="@yearly")
    run = [fire(world) for _ in range(2 * triggers.KEPT_RUNS)][position]
    finish(world, run, 1)
    assert world.wait().failing
    world.ok(tasks.Retry(run))
    assert world.wait().failing
    finish(world, run, 0, attempt=2)
    assert not world.wait().failing


def test_run_that_cannot_be_tracked_is_named(world, monkeypatch):
    monkeypatch.setattr("raftos.state.domains.triggers.runs.MAX_OLDER_RUNS", 2)
    world.add(cron="@yearly")
    fired = [fire(world) for _ in range(triggers.KEPT_RUNS + 2)]
    assert not world.wait().warning
    fire(world)
    assert f"run {fired[2]} " in world.wait().warning


@pytest.mark.parametrize(
    ("cron", "is_running", "limit_s"),
    [("@yearly", False, 600), (EVERY_SECOND, False, 30), ("* * * * *", True, 3600)],
)
def test_stuck_run_is_reported_until_it_ends(world, cron, is_running, limit_s):
    world.add(cron=cron, overlap="skip")
    run = fire(world)
    if is_running:
        start(world, run)
    assert [world.wait(seconds).failing for seconds in (limit_s - 1, 2)] == [False, True]
    finish(world, run, 0)
    assert not world.wait().failing


def test_replace_cancels_unstarted_runs_and_keeps_their_events(world):
    world.add(event="kv")
    for key in "abc":
        world.ok(kv.Put(key, b""))
        world.wait()
    start(world, world.wait().runs[-1].task)
    source = triggers.TriggerSource(event="kv")
    world.ok(triggers.PutTrigger("job", tasks.Spec(("other",)), source, "allow", origin=ADMIN))
    assert [run.state for run in world.wait().runs] == ["pending"] * 2 + ["cancelled"] * 2 + ["running"]
    assert [each["events"][0]["key"] for each in world.data()] == [*"abcbc"]


@pytest.mark.parametrize("overlap", ["allow", "queue", "skip"])
@pytest.mark.parametrize("cron", ["* * * * *", "@yearly"])
def test_replace_keeps_the_occurrence_of_a_waiting_scheduled_run(world, overlap, cron):
    world.add(overlap=overlap, cron="* * * * *")
    [waiting] = world.wait(35).runs
    source = triggers.TriggerSource(cron=cron)
    world.ok(triggers.PutTrigger("job", tasks.Spec(("other",)), source, overlap, origin=ADMIN))
    repeated, cancelled = world.wait().runs
    assert cancelled.state == "cancelled"
    assert repeated.state == "pending"
    assert repeated.time_ms == waiting.time_ms
    assert world.ask(tasks.Show(repeated.task)).argv == ("other",)


def test_each_failing_or_suspended_trigger_fires_the_alarm_once(world):
    leader = TriggerPlanner(1)
    world.add(alarm="TRIGGER_FAILED")
    world.add("bad", cron="@yearly")
    world.add("anns", cron="@daily", origin=ANN)
    finish(world, fire(world, "bad"), 1)
    world.ok(access.RemoveUser("ann"))
    for seconds in (1, 1, 86_400, 1, 1):
        world.wait(seconds, leader)
    assert [each["trigger"] for data in world.data() for each in data.get("alarms", ())] == ["bad", "anns"]
    world.ok(triggers.PauseTrigger("bad", ADMIN))
    world.wait(1, leader)
    assert {each.name for each in leader.triggers if leader.is_failing(each)} == {"anns", "job"}


@pytest.mark.parametrize("source", [{"event": "kv"}, {"cron": "* * * * *"}])
@pytest.mark.parametrize("lost_round", [None, 0, 1])
def test_triggers_beyond_the_budget_fire_in_later_rounds(world, monkeypatch, source, lost_round):
    monkeypatch.setattr(planner, "MAX_ADVANCED", 3)
    names, leader = ["job", *"abcdefg"], TriggerPlanner(1)
    for name in names:
        world.add(name, **source)
    world.ok(kv.Put("k", b"v"))
    world.now_ms += 30_000
    for number, size in enumerate((3, 3, 2)):
        commands = world.plan(leader)
        assert len(commands) == size
        if number != lost_round:
            world.do(*commands)
            leader.confirm()
    world.wait(leader=leader)
    assert [len(world.ask(triggers.ShowTrigger(name)).runs) for name in names] == [1] * 8
