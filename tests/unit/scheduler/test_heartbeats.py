"""The leader's side of the talk with agents: nothing they say is lost, whatever becomes of an answer."""

from __future__ import annotations

import msgspec

from raftos.consensus.raft.proposals import MAX_PROPOSAL_BYTES
from raftos.rpc.agents import About, Attempt, Ended, Sync
from raftos.state.command import encode_request
from raftos.state.domains import agents, tasks
from raftos.state.domains.tasks import Spec
from tests.unit.scheduler.planned import DOWN_AFTER_MS, Cluster


def test_many_large_results_are_agreed_on_in_parts(cluster: Cluster) -> None:
    """A command that no entry takes would be refused, and the tasks run once more, again and again."""
    cluster.node("n1", cores=40)
    name, result = cluster.submit(count=40), msgspec.json.encode("x" * 65_000).decode()
    cluster.round()
    ends = tuple(Ended(f"{name}.{number}", 1, 0, result=result) for number in range(1, 41))
    commands = cluster.agents().receive([Sync(agent="id-n1", ends=ends)], "m1", 1.0)
    assert max(len(encode_request(cluster.new_id(), each)) for each in commands) < MAX_PROPOSAL_BYTES
    cluster.do(*commands)
    assert cluster.ask(tasks.Show(name)).states == {"succeeded": 40}


def test_tasks_with_much_to_say_are_told_in_parts(cluster: Cluster) -> None:
    """An answer that is too long for the way between two members would never arrive."""
    cluster.node("n1", cores=40)
    cluster.submit(Spec(("true",), {"A": "x" * 100_000}), count=40)
    cluster.round()
    known, sync = cluster.agents(), Sync(agent="id-n1")
    answers = []
    while len(sync.held) < 40:
        known.receive([sync], "m1", 1.0)
        answers.append(known.answer(sync))
        held = (*sync.held, *(Attempt(each.task, each.attempt) for each in answers[-1].assigned))
        sync = Sync(agent="id-n1", held=held)
    assert max(len(msgspec.msgpack.encode(answer)) for answer in answers) < 2 * 2**20


def test_what_was_given_up_is_lost_although_its_machine_is_back(cluster: Cluster) -> None:
    """It was told to stop it; so if the first command went nowhere, another one has to follow."""
    cluster.node("n1")
    name = cluster.submit()
    cluster.round()
    known = cluster.agents()
    for tenth in range(DOWN_AFTER_MS // 100 + 1):
        proposed = known.tick(tenth / 10)
    lose = tasks.Lose(1, "n1", ((tasks.task_of(name), 1),))
    assert lose in proposed
    sync = Sync(agent="id-n1", held=(Attempt(name, 1),))
    known.receive([sync], "m1", 6.0)
    assert known.answer(sync).stop
    assert known.tick(6.1) == [lose]


def test_a_machine_that_was_forgotten_may_come_back_to_its_own_tasks(cluster: Cluster) -> None:
    """Whoever else wants its name has to wait until they are given up."""
    cluster.node("n1")
    name = cluster.submit(Spec(("true",), lost_after_ms=3_600_000))
    cluster.round()
    cluster.ok(agents.Mark(1, "n1", "down"))
    cluster.ok(agents.Forget("n1"))
    known = cluster.agents()
    about = About("n1", capacity={"cpu": 2_000})
    assert known.receive([Sync(agent="another", about=about)], "m1", 1.0) == []
    sync = Sync(agent="id-n1", about=about, held=(Attempt(name, 1),))
    cluster.do(*known.receive([sync], "m1", 1.0))
    assert (known.answer(sync).lease_ms, known.answer(sync).stop) == (0.8 * DOWN_AFTER_MS, ())


def test_a_group_ends_with_one_that_no_machine_could_start(cluster: Cluster) -> None:
    """The others would wait for it for ever."""
    cluster.node("n1", cores=2)
    name = cluster.submit(Spec(("true",), losses=0), count=2, together=2)
    cluster.round()
    ends = (Ended(f"{name}.1", 1, started=False, reason="its disk is full"),)
    cluster.do(*cluster.agents().receive([Sync(agent="id-n1", ends=ends)], "m1", 1.0))
    cluster.end("n1", f"{name}.2", exit_code=143)
    assert cluster.ask(tasks.Show(name)).states == {"failed": 1, "cancelled": 1}
