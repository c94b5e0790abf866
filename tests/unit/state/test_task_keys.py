"""An idempotency key belongs to one principal, and to one request."""

from contextlib import closing

import pytest
from msgspec.structs import replace

from raftos.launcher import layout
from raftos.levels import SAME_REQUEST_SINCE
from raftos.state.domains.access import Origin, PutUser
from raftos.state.domains.tasks import Job, Show, Spec, Submit, job_commands
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder
from tests.unit.state.task_steps import rejection_code

JOB = job_commands.encode(Job(f"{layout.user_folder('ann')}/staged/{'0' * 64}"), ("report",))
MONDAY = Spec(JOB, env={"DAY": "mon"}, secrets={"KEY": "a"})


def test_second_user_of_a_key_gets_one_task_of_their_own(tmp_path):
    with closing(Feeder(tmp_path)) as state:
        enabled(state.machine)
        state.do(PutUser("first", "user"), PutUser("second", "operator"))
        first, second, *repeated = (
            state.ok(Submit(Spec(("true",)), key="nightly", origin=Origin(principal)))["id"]
            for principal in ("user:first", "user:second", "user:first", "user:second", "cluster")
        )
        assert first != second
        assert repeated == [first, second, first]
        assert state.ask(Show(second)).key == "nightly"


@pytest.mark.parametrize(
    "change",
    [
        {"argv": ("other",)},
        {"image": "alpine"},
        {"env": {"DAY": "tue"}},
        {"env": {}},
        {"env": {"DAY": "mon", "RAFTOS_CONTEXT": "other"}},
        {"env": {"DAY": "mon", "RAFTOS_TRIGGER_TIME": "2027-01-05T03:00:00Z"}},
        {"env": {"DAY": "mon", "RAFTOS_JOB_NUMBER": "2"}},
        {"cwd": "/b"},
        {"secrets": {"KEY": "b"}},
        {"secret_files": {"key": "b"}},
        {"output_to": "/out"},
    ],
    ids=str,
)
def test_key_with_other_inputs_is_a_conflict(feeder, change):
    enabled(feeder.machine)
    feeder.ok(Submit(MONDAY, key="k"))
    assert rejection_code(feeder, Submit(replace(MONDAY, **change), key="k")) == "conflict"


@pytest.mark.parametrize(
    "change",
    [
        {},
        {"retries": 2, "large_output": True, "needs": {"cpu": 2000}},
        {"env": {"RAFTOS_JOB_SECRET": "random", "RAFTOS_GIT_COMMIT": "0" * 40, "DAY": "mon"}},
    ],
    ids=str,
)
def test_key_with_the_same_inputs_returns_the_first_submission(feeder, change):
    enabled(feeder.machine)
    first = feeder.ok(Submit(MONDAY, key="k"))
    assert feeder.ok(Submit(replace(MONDAY, **change), key="k")) == first


def test_conflict_reveals_no_variable(feeder):
    enabled(feeder.machine)
    feeder.ok(Submit(MONDAY, key="k"))
    [rejected] = feeder.do(Submit(replace(MONDAY, env={}), key="k"))
    assert "mon" not in rejected.message


def test_earlier_level_replays_a_key_without_comparing(feeder):
    enabled(feeder.machine, SAME_REQUEST_SINCE - 1)
    first = feeder.ok(Submit(MONDAY, key="k"))
    assert feeder.ok(Submit(Spec(("other",)), key="k")) == first
