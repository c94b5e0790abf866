"""Only the run of an admin's trigger submits work that needs no isolated node, and only among members."""

from functools import partial

import pytest

from raftos.errors import Denied
from raftos.levels import LEVEL, VERSION
from raftos.member.auth import ownership
from raftos.rpc.base import Identity
from raftos.state.domains import agents, members, tasks, triggers
from raftos.state.domains.access import CreateTeam, Origin, PutUser
from raftos.state.domains.tasks import Assign, Assignment, Job, Spec, Submit, job_commands, task_of
from tests.unit.enabling import enabled
from tests.unit.state.task_steps import assigned

DRIVER = Job(f"/.jobs/ann/pinned-0/{'0' * 64}", "trigger_driver")
ISOLATED = {agents.ISOLATED: "yes"}


@pytest.fixture
def cluster(feeder):
    enabled(feeder.machine)
    feeder.ok(members.Register("id-m", "m", "http://127.0.0.1/m", "127.0.0.1:1", VERSION, LEVEL))
    feeder.ok(agents.Register(1, "id-m", "m"))
    feeder.ok(PutUser("ann", "admin"))
    yield feeder
    feeder.machine.check()


def start_run(cluster, node="m", job=DRIVER, **options):
    """Start a trigger's run, and return the origin of the work that it submits."""
    spec = Spec(job_commands.encode(job) if job else ("true",), job=job, access="user")
    source = triggers.TriggerSource(cron="0 0 * * *")
    cluster.ok(triggers.PutTrigger("nightly", spec, source, origin=Origin("user:ann"), **options))
    run = cluster.ok(triggers.FireTrigger("nightly", origin=Origin("user:ann")))["id"]
    assigned(cluster, run, node, start=True)
    return Origin("user:ann", "user", f"task:{run}")


def submit(cluster, origin, **options):
    return cluster.ask(tasks.Show(cluster.ok(Submit(Spec(("true",), **options), origin=origin))["id"]))


def launch(cluster, task, node="m"):
    cluster.ok(Assign(1, (Assignment(node, (task_of(task.id),), True),)))
    return cluster.ask(tasks.Show(task.id)).state


def set_state(cluster, node, state):
    cluster.machine._db.execute("UPDATE agents SET state = ? WHERE name = ?", (state, node))


def test_step_runs_on_any_node_but_cannot_pass_that_on(cluster):
    step = submit(cluster, start_run(cluster), access="user")
    assert step.where == {}
    assert launch(cluster, step) == "running"
    assert submit(cluster, Origin("user:ann", "user", f"task:{step.id}")).where == ISOLATED


@pytest.mark.parametrize("node", ["m", "a"])
def test_cluster_with_an_agent_exempts_nothing(cluster, node):
    """An agent gets the credential of its attempt, and could leave work that a member's attempt continues."""
    cluster.ok(agents.Register(1, "id-a", "a"))
    assert submit(cluster, start_run(cluster, node)).where == ISOLATED


def test_agent_that_poses_as_a_former_member_gains_nothing(cluster):
    cluster.ok(agents.Register(1, "id-a", "a", endpoint="http://127.0.0.1/a"))
    origin = start_run(cluster, "a")
    set_state(cluster, "a", "down")
    assert submit(cluster, origin).where == ISOLATED


def test_run_that_was_confined_stays_so(cluster):
    """Its next attempt would continue whatever an agent has submitted in its name."""
    origin = start_run(cluster)
    cluster.ok(agents.Register(1, "id-a", "a"))
    assert submit(cluster, origin).where == ISOLATED
    set_state(cluster, "a", "down")
    cluster.ok(agents.Forget("a"))
    assert submit(cluster, origin).where == ISOLATED


def test_cluster_with_an_isolated_member_uses_it(cluster):
    cluster.ok(members.Register("id-i", "i", "http://127.0.0.1/i", "127.0.0.1:2", VERSION, LEVEL))
    cluster.ok(agents.Register(1, "id-i", "i", labels=ISOLATED))
    assert submit(cluster, start_run(cluster)).where == ISOLATED


@pytest.mark.parametrize("change", [tasks.Retry, partial(tasks.Extend, items=("other",))])
def test_run_cannot_change_its_steps_once_an_agent_could_have_its_credential(cluster, change):
    origin = start_run(cluster)
    command = change(submit(cluster, origin).id)
    attempt = (task_of(origin.delegate.removeprefix("task:")), 1)
    who = Identity("ann", "user", principal="user:ann", attempt=attempt)
    check = partial(ownership._check, cluster.machine._db, who, command)
    check()
    cluster.ok(agents.Register(1, "id-a", "a"))
    with pytest.raises(Denied, match="is not isolated"):
        check()


def test_step_keeps_its_own_need_for_isolation(cluster):
    assert submit(cluster, start_run(cluster), where=ISOLATED).where == ISOLATED


def test_script_of_a_trigger_is_no_driver(cluster):
    assert submit(cluster, start_run(cluster, job=None)).where == ISOLATED


def test_work_for_a_team_is_isolated(cluster):
    cluster.ok(CreateTeam("lab", ("ann",)))
    task = cluster.ok(Submit(Spec(("true",)), origin=start_run(cluster), team="lab"))["id"]
    assert cluster.ask(tasks.Show(task)).where == ISOLATED


def test_exemption_ends_with_the_role_and_with_the_run(cluster):
    origin = start_run(cluster)
    waiting = submit(cluster, origin)
    cluster.ok(PutUser("ann", "user"))
    assert launch(cluster, waiting) == "cancelled"
    assert submit(cluster, origin).where == ISOLATED
    cluster.ok(PutUser("ann", "admin"))
    cluster.ok(tasks.Cancel(origin.delegate.removeprefix("task:")))
    assert submit(cluster, origin).where == ISOLATED
