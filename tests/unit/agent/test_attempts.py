"""The agent's attempt state machine, with simulated time and no processes."""

from __future__ import annotations

from collections.abc import Sequence

from raftos.agent.attempts import MAX_RESULT_CHARACTERS, Allocation, Attempts
from raftos.rpc.agents import Assigned, Attempt, Ended, Heartbeat, HeartbeatResponse, Stop
from raftos.state.domains.tasks import Spec
from tests.unit.agent.recording_executor import RecordingExecutor


def assigned(task: str, *, granted: bool = True, lost_after_ms: int | None = None, **needs: int) -> Assigned:
    spec = Spec(("true",), needs=needs, lost_after_ms=lost_after_ms)
    return Assigned(task=task, attempt=1, token=1, granted=granted, spec=spec)


def make_attempts(gpus: Sequence[int] = ()) -> tuple[Attempts, RecordingExecutor]:
    executor = RecordingExecutor()
    return Attempts(executor, {"cpu": 2_000, "gpu": len(gpus)}, gpus), executor


def test_lease_counts_from_heartbeat_send_time() -> None:
    """A task's own longer lease applies, and only attempts listed in the heartbeat are renewed."""
    attempts, executor = make_attempts()
    attempts.apply_response(
        Heartbeat(agent="a"), 10, HeartbeatResponse(lease_ms=4_000, assigned=(assigned("1"),)), 11
    )
    assert executor.done == [("start", "1-1", (), 14.0)]
    attempts.apply_response(
        Heartbeat(agent="a"),
        11,
        HeartbeatResponse(lease_ms=4_000, assigned=(assigned("2", lost_after_ms=60_000),)),
        11,
    )
    assert executor.done[1:] == [("start", "2-1", (), 59.0)]
    attempts.apply_response(
        Heartbeat(agent="a", held=(Attempt("1", 1),)), 12, HeartbeatResponse(lease_ms=4_000), 12
    )
    assert executor.done[2:] == [("extend_leases", {"1-1": 16.0})]


def test_late_grant_waits_for_the_next_lease_renewal() -> None:
    """With its lease almost over, the command would be killed before doing any work."""
    attempts, executor = make_attempts()
    attempts.apply_response(
        Heartbeat(agent="a"), 10, HeartbeatResponse(lease_ms=4_000, assigned=(assigned("1"),)), 13.9
    )
    assert executor.done == []
    held, starts, _ = attempts.report()
    assert held == (Attempt("1", 1),)
    assert starts == ()
    attempts.apply_response(Heartbeat(agent="a", held=held), 13.9, HeartbeatResponse(lease_ms=4_000), 14)
    assert executor.done == [("start", "1-1", (), 17.9)]


def test_gpu_is_allocated_to_one_task_at_a_time() -> None:
    """GPUs of attempts adopted from a previous daemon count as used."""
    attempts, executor = make_attempts(gpus=[0, 1, 2])
    attempts.on_running("7-1", Allocation({"gpu": 1}, gpus=(1,)))
    attempts.apply_response(
        Heartbeat(agent="a"),
        10,
        HeartbeatResponse(lease_ms=4_000, assigned=(assigned("1", gpu=1), assigned("2", gpu=1))),
        10,
    )
    assert executor.done == [("start", "1-1", (0,), 14.0), ("start", "2-1", (2,), 14.0)]


def test_queued_task_is_returned_after_a_second() -> None:
    """The third task starts when the second ends; the fourth waits too long."""
    attempts, executor = make_attempts()
    tasks = tuple(assigned(str(number)) for number in range(1, 5))
    attempts.apply_response(Heartbeat(agent="a"), 10, HeartbeatResponse(lease_ms=4_000, assigned=tasks), 10)
    attempts.on_ended("2-1", Ended("2", 1, 0))
    attempts.start_ready(10.5)
    assert [done[1] for done in executor.done] == ["1-1", "2-1", "3-1"]
    attempts.apply_response(
        Heartbeat(agent="a", held=attempts.report()[0]), 11, HeartbeatResponse(lease_ms=4_000), 11
    )
    held, starts, ends = attempts.report()
    assert held == (Attempt("1", 1), Attempt("3", 1))
    assert starts == ()
    assert ends == (Ended("2", 1, 0), Ended("4", 1, started=False))


def test_withheld_end_frees_its_capacity_but_is_reported_later() -> None:
    attempts, executor = make_attempts()
    tasks = (assigned("1", cpu=2_000), assigned("2"))
    attempts.apply_response(Heartbeat(agent="a"), 10, HeartbeatResponse(lease_ms=4_000, assigned=tasks), 10)
    attempts.on_ended("1-1", Ended("1", 1, 0))
    attempts.withheld.add("1-1")
    attempts.start_ready(10.5)
    assert executor.done[-1][:2] == ("start", "2-1")
    assert attempts.report() == ((Attempt("2", 1), Attempt("1", 1)), (), ())
    attempts.withheld.clear()
    assert attempts.report() == ((Attempt("2", 1),), (), (Ended("1", 1, 0),))


def test_task_stopped_while_waiting_never_starts() -> None:
    """The end of a cancelled attempt is reported until the leader acknowledges it."""
    attempts, executor = make_attempts()
    tasks = (assigned("1", granted=False), assigned("2", granted=False))
    attempts.apply_response(Heartbeat(agent="a"), 10, HeartbeatResponse(lease_ms=4_000, assigned=tasks), 10)
    attempts.apply_response(
        Heartbeat(agent="a"), 10, HeartbeatResponse(stop=(Stop("1", 1, cancelled=True), Stop("2", 1))), 10
    )
    assert attempts.report() == ((), (), (Ended("1", 1, reason="cancelled before it started"),))
    attempts.apply_response(Heartbeat(agent="a"), 10, HeartbeatResponse(noted=(Attempt("1", 1),)), 10)
    assert attempts.report() == ((), (), ())
    assert executor.done == [("forget", "1-1")]


def test_large_results_are_split_across_heartbeats() -> None:
    """An oversized heartbeat would be rejected forever. Attempts not yet reported are listed as held."""
    attempts, _ = make_attempts()
    for number in range(100):
        attempts.on_ended(f"{number}-1", Ended(str(number), 1, 0, result="x" * 65_000))
    reported: list[Ended] = []
    while (report := attempts.report())[2]:
        held, _, ends = report
        assert len(held) + len(ends) + len(reported) == 100
        assert sum(len(end.result) for end in ends) <= MAX_RESULT_CHARACTERS
        reported += ends
        noted = tuple(Attempt(end.task, end.attempt) for end in ends)
        attempts.apply_response(
            Heartbeat(agent="a", held=held, ends=ends), 10, HeartbeatResponse(noted=noted), 10
        )
    assert len(reported) == 100


def test_granted_tasks_do_not_starve_an_earlier_one():
    attempts, executor = make_attempts()
    early = (assigned("3", granted=False), assigned("4", granted=False, cpu=2_000))
    tasks = (assigned("1"), assigned("2"), *early, assigned("5"), assigned("6", granted=False))
    attempts.apply_response(Heartbeat(agent="a"), 10, HeartbeatResponse(lease_ms=4_000, assigned=tasks), 10)
    assert [each.task for each in attempts.report()[1]] == ["3"]
    attempts.apply_response(Heartbeat(agent="a"), 10, HeartbeatResponse(granted=(Attempt("3", 1),)), 10)
    attempts.on_ended("1-1", Ended("1", 1, 0))
    attempts.start_ready(10)
    assert [done[1] for done in executor.done] == ["1-1", "2-1", "3-1"]


def test_resent_running_attempt_never_starts_without_its_ports() -> None:
    """After a restore, the leader resends an attempt as running, with ports that this agent never picked."""
    attempts, executor = make_attempts()
    resent = Assigned(task="1", attempt=1, token=1, granted=True, spec=Spec(("true",), ports=("http",)))
    attempts.apply_response(
        Heartbeat(agent="a"), 10, HeartbeatResponse(lease_ms=4_000, assigned=(resent,)), 10
    )
    assert executor.done == []
    assert attempts.report() == ((), (), (Ended("1", 1, started=False),))


def test_response_without_a_lease_does_not_renew_a_tasks_own_lease() -> None:
    attempts, executor = make_attempts()
    attempts.on_running("1-1", Allocation({}, lease_s=48))
    attempts.apply_response(
        Heartbeat(agent="a", held=attempts.report()[0]), 10, HeartbeatResponse(introduce=True), 10
    )
    assert executor.done == []


def test_lost_attempt_is_killed_and_a_cancelled_one_keeps_its_lease() -> None:
    attempts, executor = make_attempts()
    for run in ("1-1", "2-1"):
        attempts.on_running(run, Allocation({}, grace_s=30))
    response = HeartbeatResponse(lease_ms=4_000, stop=(Stop("1", 1), Stop("2", 1, cancelled=True)))
    attempts.apply_response(Heartbeat(agent="a", held=attempts.report()[0]), 10, response, 11)
    assert executor.done == [("extend_leases", {"2-1": 14}), ("stop", "1-1", 0), ("stop", "2-1", 30)]


def test_attempt_with_a_lease_starts_only_on_its_own_grant() -> None:
    attempts, executor = make_attempts()
    response = HeartbeatResponse(
        lease_ms=4_000, assigned=(assigned("1", granted=False),), granted=(Attempt("1", 2),)
    )
    attempts.apply_response(Heartbeat(agent="a"), 10, response, 10)
    assert executor.done == []
    attempts.apply_response(Heartbeat(agent="a"), 11, HeartbeatResponse(granted=(Attempt("1", 1),)), 11)
    assert executor.done == [("start", "1-1", (), 14)]


def test_closed_node_hands_attempts_back_instead_of_starting_them() -> None:
    attempts, executor = make_attempts()
    attempts.is_closed = True
    attempts.apply_response(
        Heartbeat(agent="a"), 10, HeartbeatResponse(lease_ms=4_000, assigned=(assigned("1"),)), 10
    )
    assert executor.done == []
    assert attempts.report() == ((), (), (Ended("1", 1, started=False),))
