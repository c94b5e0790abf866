"""The names and kinds of work, and the filters of task lists, also across the migration that indexes them."""

import random

import pytest
from msgspec import UNSET

from raftos.levels import NAMES_SINCE
from raftos.state.domains.access import CreateToken, ListTokens
from raftos.state.domains.tasks import (
    Assign,
    Assignment,
    Cancel,
    List,
    ListSubmissions,
    Show,
    Spec,
    Submit,
    task_of,
)
from raftos.state.domains.tasks.lifecycle import StoredSubmission
from raftos.state.domains.tasks.naming import identity_of
from tests.unit.enabling import enabled
from tests.unit.state.clock_skew import OFF_MS, at
from tests.unit.state.feeder import START_MS
from tests.unit.state.task_steps import finish, settle

JOB = ("raftos-job", f"/.jobs/ann/staged/{'0' * 64}")


@pytest.mark.parametrize(
    ("spec", "key", "identity"),
    [
        (Spec(("/opt/train.sh", "--fast")), None, ("task", "train.sh")),
        (Spec(("sh", "-c", "exec python3 /a/fit.py | tee log")), None, ("task", "fit.py")),
        (Spec(("sh", "-c", ":")), None, ("task", "sh")),
        (Spec(("python3", "-c", "print(1)")), None, ("task", "python3")),
        (Spec((), image="docker.io/library/redis:7"), None, ("task", "redis:7")),
        (Spec((*JOB, "env", "python3", "./src/fit.py", "./data")), None, ("job", "fit.py")),
        (Spec((*JOB, "python3", "-m", "pytest")), None, ("job", "pytest")),
        (Spec(JOB[:1]), None, ("job", "")),
        (Spec(JOB, {"RAFTOS_TRIGGER_NAME": "daily"}), None, ("trigger", "daily")),
        (Spec(JOB, {"RAFTOS_TRIGGER_NAME": "daily"}), f"flow/{'a' * 64}/clean/0", ("step", "clean")),
    ],
)
def test_default_name(spec, key, identity):
    assert identity_of(StoredSubmission(spec), key) == identity


def pages(cluster, query, **filters):
    items, cursor = [], None
    while True:
        page = cluster.ask(query(limit=3, cursor=cursor, **filters))
        items += page.items
        if (cursor := page.cursor) is None:
            return items


@pytest.mark.slow
def test_filters_match_a_scan_before_and_after_the_migration(feeder, monkeypatch):
    generator = random.Random(5)
    for level in (NAMES_SINCE - 1, NAMES_SINCE):
        monkeypatch.setattr("tests.unit.enabling.LEVEL", level)
        enabled(feeder.machine)
        for _ in range(25):
            argv, count = generator.choice([("a",), ("b",), (*JOB, "./a")]), generator.choice([None, 2])
            task = feeder.ok(Submit(Spec(argv), count, owner=generator.choice(["ann", "bob"])))["id"]
            first, fate = f"{task}.1" if count else task, generator.choice(["wait", "run", "cancel", 0, 1])
            if fate == "cancel":
                feeder.ok(Cancel(first))
            elif fate != "wait":
                feeder.ok(Assign(1, (Assignment("n1", (task_of(first),), start=True),)))
                if fate != "run":
                    finish(feeder, first, 1, fate)
        settle(feeder)
        everything = pages(feeder, List)
        for _ in range(60):
            filters = {
                "state": generator.choice([None, "pending", "running", "succeeded", "failed", "cancelled"]),
                "kind": generator.choice([UNSET, "task", "job"]),
                "name": generator.choice([UNSET, "a", "b"]),
                "owner": generator.choice([UNSET, "ann"]),
            }
            expected = [
                task.id
                for task in everything
                if all(not value or getattr(task, field) == value for field, value in filters.items())
            ]
            assert [task.id for task in pages(feeder, List, **filters)] == expected, filters
            submissions = list(dict.fromkeys(task.partition(".")[0] for task in expected))
            assert [row.id for row in pages(feeder, ListSubmissions, **filters)] == submissions, filters
    assert len({task.id.partition(".")[0] for task in everything}) == 50
    assert {"pending", "running", "succeeded", "failed", "cancelled"} <= {task.state for task in everything}


def test_given_name_replaces_the_default(feeder):
    enabled(feeder.machine)
    task = feeder.ok(Submit(Spec(("true",)), name="nightly build"))["id"]
    assert feeder.ask(Show(task)).name == "nightly build"
    assert [each.id for each in feeder.ask(List(name="nightly build")).items] == [task]
    assert not feeder.ask(List(name="true")).items


def test_token_expiry_is_in_wall_clock_time_after_an_outage(feeder):
    enabled(feeder.machine)
    at(
        feeder,
        START_MS + 9,
        START_MS + 9 + OFF_MS,
        CreateToken("abc", "0" * 64, "ci", policies=("unrestricted",), ttl_ms=60_000),
    )
    assert [token.expires_ms for token in feeder.ask(ListTokens()).items] == [START_MS + 60_009 + OFF_MS]
