"""Only the run of an admin's trigger submits work that needs no isolated node, and only if there is none."""

import pytest

from raftos.levels import LEVEL, VERSION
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
    feeder.ok(agents.Register(1, "id-a", "a"))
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


def test_step_runs_on_any_node_but_cannot_pass_that_on(cluster):
    step = submit(cluster, start_run(cluster), access="user")
    assert step.where == {}
    assert launch(cluster, step) == "running"
    assert submit(cluster, Origin("user:ann", "user", f"task:{step.id}")).where == ISOLATED


def test_run_on_an_agent_reaches_no_other_node(cluster):
    origin = start_run(cluster, "a")
    assert submit(cluster, origin).where == {"node": "a"}
    assert submit(cluster, origin, where={"node": "m"}).where == {"node": "m", **ISOLATED}


def test_cluster_with_an_isolated_node_uses_it(cluster):
    cluster.ok(agents.Register(1, "id-i", "i", labels=ISOLATED))
    assert submit(cluster, start_run(cluster)).where == ISOLATED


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
