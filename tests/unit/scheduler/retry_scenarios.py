"""Work that fails, run by the real scheduler in virtual time. Each scenario returns a count."""

from functools import partial

from raftos.rpc.agents import Ended, Heartbeat
from raftos.scheduler.triggers.planner import TriggerPlanner
from raftos.state.domains import triggers
from raftos.state.domains.access import Origin
from raftos.state.domains.tasks import Show, Usage, task_of
from tests.unit.scheduler.team import firm, start


def run(cluster, outcome, *, seconds, step_ms, has_elections):
    """Fire triggers and run tasks, and return the number of attempts.

    `outcome(node, count)` gives the milliseconds and the exit code of an attempt, after `count` others.
    """
    running = {}
    count = 0
    for _ in range(0, seconds * 1000, step_ms):
        cluster.now_ms += step_ms
        for task, (end_ms, exit_code) in list(running.items()):
            if end_ms <= cluster.now_ms:
                del running[task]
                _report_end(cluster, task, exit_code)
        if has_elections:
            cluster.change_leader()
        plan = partial(TriggerPlanner(1).plan, now_ms=cluster.now_ms, alarms=(), leading_ms=0)
        for command in cluster.read(plan):
            cluster.ok(command)
        for node, tasks in cluster.round().items():
            for task in tasks:
                duration_ms, exit_code = outcome(node, count)
                running[task] = cluster.now_ms + duration_ms, exit_code
                count += 1
    return count


def _report_end(cluster, task, exit_code):
    location = cluster.cache.locations[task_of(task)]
    ended = Ended(task=task, attempt=location.attempt, exit_code=exit_code, usage=Usage(wall_ms=1_000))
    cluster.do(*cluster.agents().receive([Heartbeat(agent=f"id-{location.node}", ends=(ended,))], "n1", 0))


def skipped_occurrences(team, *, has_elections=False, minutes=65, retry_delay_ms=None):
    """Count what a minutely trigger skips after one passing failure, beside a full node."""

    def outcome(_node, count):
        return 5_000, 1 if count == 0 else 0

    team.node("full")
    start(team, firm(4))
    team.node("free")
    spec = firm(retries=1, retry_delay_ms=retry_delay_ms)
    source = triggers.TriggerSource(cron="* * * * *")
    team.cluster.ok(triggers.PutTrigger("report", spec, source, "skip", origin=Origin("cluster")))
    run(team.cluster, outcome, seconds=60 * minutes, step_ms=5_000, has_elections=has_elections)
    return team.cluster.ask(triggers.ShowTrigger("report")).skipped


def attempts_of_failing_array(team, *, has_elections=False):
    """Count the attempts of 60 tasks that fail after 0.7 s, until three have no retries left."""
    for name in ("a", "b", "c"):
        team.node(name)
    array = team.submit("ann", firm(retries=2, max_failures=3), count=60, parallel=2)
    count = run(team.cluster, lambda *_: (700, 1), seconds=60, step_ms=350, has_elections=has_elections)
    assert team.cluster.ask(Show(array)).state == "failed"
    return count


def successes_beside_broken_nodes(team, *, has_elections=False):
    """Count how many of 12 single tasks of five minutes succeed, if two nodes of three are broken."""

    def outcome(node, _count):
        return (300_000, 0) if node == "good" else (1_000, 1)

    for name in ("bad1", "bad2", "good"):
        team.node(name, cores=2)
    tasks = [team.submit("ann", firm(retries=2)) for _ in range(12)]
    run(team.cluster, outcome, seconds=2_000, step_ms=20_000, has_elections=has_elections)
    return sum(team.cluster.ask(Show(task)).state == "succeeded" for task in tasks)
