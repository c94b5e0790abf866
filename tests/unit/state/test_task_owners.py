"""Tasks follow the current rights of their principal, and groups restart as a whole."""

import pytest
from msgspec.structs import replace

from raftos.levels import TOKEN_NAMES_SINCE
from raftos.state.domains.access import CreateToken, Expire, Origin, PutUser, RemoveUser, RevokeToken
from raftos.state.domains.tasks import Assign, Assignment, Cancel, Job, Retry, Show, Spec, Submit, task_of
from raftos.state.domains.tasks.job_commands import _DRIVE_FLOW as DRIVER_COMMAND
from raftos.state.domains.tasks.job_commands import EMPTY_MANIFEST_SHA256
from raftos.state.domains.tasks.queries import work_of
from tests.unit.enabling import enabled
from tests.unit.state.task_steps import TRUE, assigned, finish, rejection_code, settle

USER = Origin("user:dev")


@pytest.fixture
def cluster(feeders):
    feeder = feeders()
    enabled(feeder.machine)
    feeder.ok(PutUser("dev", "admin"))
    yield feeder
    feeder.machine.check()


@pytest.mark.parametrize(
    ("role", "state"), [("admin", "running"), ("user", "cancelled"), ("viewer", "cancelled")]
)
def test_role_is_checked_at_launch(cluster, role, state):
    task = cluster.ok(Submit(TRUE, origin=USER))["id"]
    cluster.ok(PutUser("dev", role))
    cluster.ok(Assign(1, (Assignment("n1", (task_of(task),), start=True),)))
    assert cluster.ask(Show(task)).state == state


def test_new_user_of_the_same_name_inherits_nothing(cluster):
    old = cluster.ok(Submit(TRUE, origin=USER))["id"]
    cluster.do(RemoveUser("dev"), PutUser("dev", "admin"))
    new = cluster.ok(Submit(TRUE, origin=USER))["id"]
    settle(cluster)
    assert [cluster.ask(Show(task)).state for task in (old, new)] == ["cancelled", "pending"]
    assert rejection_code(cluster, Retry(old)) == "denied"


def test_revocation_cancels_large_arrays_and_spares_tasks_without_a_principal(cluster):
    cluster.ok(CreateToken("abc", "0" * 64, "ci", "user", policies=("unrestricted",)))
    arrays = [
        cluster.ok(Submit(TRUE, count=n, origin=Origin("token:abc")))["id"] for n in (1000, 600, 600, 1)
    ]
    legacy = cluster.ok(Submit(TRUE, owner="ci"))["id"]
    cluster.ok(RevokeToken("abc"))
    settle(cluster)
    assert {cluster.ask(Show(array)).state for array in arrays} == {"cancelled"}
    assigned(cluster, legacy)
    assert rejection_code(cluster, Submit(TRUE, origin=Origin("token:abc"))) == "denied"


@pytest.mark.parametrize("level", [TOKEN_NAMES_SINCE - 1, TOKEN_NAMES_SINCE])
def test_queued_task_outlives_its_tokens_expiry(feeders, monkeypatch, level):
    cluster, token = feeders(), Origin("token:abc")
    monkeypatch.setattr("tests.unit.enabling.LEVEL", level)
    enabled(cluster.machine)
    cluster.ok(CreateToken("abc", "0" * 64, "ci", "admin", ttl_ms=60_000))
    plain = cluster.ok(Submit(TRUE, origin=token))["id"]
    with_credential = cluster.ok(Submit(Spec(("true",), access="user"), origin=token))["id"]
    cluster.now_ms += 61_000
    assert cluster.ok(Expire(("abc",))) == {"expired": 1}
    cluster.ok(Assign(1, (Assignment("n1", (task_of(plain), task_of(with_credential)), start=True),)))
    assert cluster.ask(Show(plain)).state == ("running" if level == TOKEN_NAMES_SINCE else "cancelled")
    assert cluster.ask(Show(with_credential)).state == "cancelled"
    assert rejection_code(cluster, Submit(TRUE, origin=token)) == "denied"
    cluster.machine.check()


def test_work_of_an_admins_jwt_is_isolated(cluster):
    task = cluster.ok(Submit(TRUE, origin=Origin("user:dev", "admin", "jwt")))["id"]
    assert cluster.ask(Show(task)).where == {"isolated": "yes"}


def failing_group(cluster, group, attempt):
    """Rank 2 succeeds and rank 1 fails; rank 0 is left stopping."""
    for number in (1, 2, 3):
        assigned(cluster, f"{group}.{number}", start=True)
    finish(cluster, f"{group}.3", attempt, 0)
    finish(cluster, f"{group}.2", attempt, 1)


def test_group_restarts_until_its_retries_are_used(cluster):
    group = cluster.ok(Submit(Spec(("x",), retries=2), count=3, together=3))["id"]
    dependant = cluster.ok(Submit(TRUE, after=(group,)))["id"]
    for attempt, expected in ((1, "pending"), (2, "pending"), (3, "failed")):
        failing_group(cluster, group, attempt)
        finish(cluster, f"{group}.1", attempt, 143)
        assert cluster.ask(Show(group)).state == cluster.ask(Show(dependant)).state == expected


@pytest.mark.parametrize("suffix", ["", ".1", ".2"])
def test_cancel_during_a_restart_ends_the_group(cluster, suffix):
    group = cluster.ok(Submit(Spec(("x",), retries=2), count=3, together=3))["id"]
    failing_group(cluster, group, 1)
    cluster.ok(Cancel(group + suffix))
    finish(cluster, f"{group}.1", 1, 143)
    assert cluster.ask(Show(group)).states == {"succeeded": 1, "cancelled": 2}


RUN = "0123456789abcdef"
DRIVER = Spec(
    ("raftos-job", f"/.jobs/dev/staged/{EMPTY_MANIFEST_SHA256}", *DRIVER_COMMAND, RUN), access="user"
)
TYPED_DRIVER = replace(DRIVER, job=Job(DRIVER.argv[1], "flow_driver", run=RUN))
JWT = Origin("user:dev", "user", "jwt")


@pytest.mark.parametrize(
    ("first", "driver", "spec", "key", "inherits"),
    [
        (USER, USER, DRIVER, f"flow/{RUN}", True),
        (USER, USER, TYPED_DRIVER, f"flow/{RUN}", True),
        (USER, USER, replace(TYPED_DRIVER, env={"RAFTOS_JOB_CLI": "evil"}), f"flow/{RUN}", False),
        (USER, USER, DRIVER, f"flow/{RUN[::-1]}", False),
        (USER, USER, Spec((*DRIVER.argv[:4], "evil", *DRIVER.argv[5:])), f"flow/{RUN}", False),
        (USER, USER, Spec(DRIVER.argv, env={"RAFTOS_JOB_CLI": "evil"}), f"flow/{RUN}", False),
        (USER, JWT, DRIVER, f"flow/{RUN}", False),
        (JWT, USER, DRIVER, f"flow/{RUN}", False),
        (None, USER, DRIVER, f"flow/{RUN}", False),
    ],
)
def test_only_a_driver_passes_on_the_uid_of_its_run(cluster, first, driver, spec, key, inherits):
    after = (cluster.ok(Submit(TRUE, origin=first))["id"],) if first else ()
    parent = cluster.ok(Submit(spec, origin=driver))["id"]
    origin = Origin("user:dev", "user", f"task:{parent}")
    step = task_of(cluster.ok(Submit(TRUE, key=key, after=after, origin=origin))["id"])
    work = cluster.machine.local_reader().at_once(lambda db: work_of(db, [step]))[1][step]
    assert (work.account_origin.role_limit is None) == inherits
    assert work.origin.role_limit == "user"
    assert work.spec.where == {"isolated": "yes"}
