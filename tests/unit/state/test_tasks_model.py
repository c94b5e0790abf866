"""A model-based test of the task state table: in any order of reports, at most one attempt is accepted."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path
from typing import Literal

import msgspec
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from raftos.state.command import Rejected
from raftos.state.domains import tasks
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder

NUMBERS = st.integers(0, 1)
NODES = st.sampled_from(["n1", "n2"])
BEHIND = st.sampled_from([0, 0, 0, 1])
"""How many attempts a report lags behind the task's current attempt."""
RETRIES = LOSSES = 1

Known = Literal["pending", "assigned", "running", "stopping", "succeeded", "failed", "cancelled"]


class Life(msgspec.Struct):
    """The model of one task's state and counters."""

    state: Known = "pending"
    attempt: int = 0
    node: str = ""
    failures: int = 0
    losses: int = 0
    wait_ended_after: int = 0
    """The attempt after which a request last ended its wait."""

    def is_at(self, node: str, behind: int) -> bool:
        return not behind and node == self.node and self.state in {"assigned", "running", "stopping"}

    def fail(self) -> None:
        self.state = "pending" if self.failures < RETRIES else "failed"
        self.failures += self.state == "pending"

    def lose(self) -> None:
        self.state = "pending" if self.losses < LOSSES else "failed"
        self.losses += 1

    def end(self, exit_code: int | None) -> bool:
        """Apply a finish or, with None, a lost node; return whether the task changed."""
        match self.state, exit_code:
            case "assigned", 0:
                return False
            case "stopping", _:
                self.state = "cancelled"
            case "running", 0:
                self.state = "succeeded"
            case "assigned", None:
                self.state = "pending"
            case _, None:
                self.lose()
            case _:
                self.fail()
        return True


class TasksModel(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.folder = Path(tempfile.mkdtemp())
        self.feeder = Feeder(self.folder / "state")
        self.feeder.keep_reader()
        enabled(self.feeder.machine)
        spec = tasks.Spec(("true",), retries=RETRIES, losses=LOSSES)
        self.names = [self.feeder.ok(tasks.Submit(spec))["id"] for _ in range(2)]
        self.lives = [Life(), Life()]

    def teardown(self) -> None:
        self.feeder.close()
        shutil.rmtree(self.folder)

    def task(self, number: int) -> int:
        return tasks.task_of(self.names[number])

    def says(self, command: tasks.Assign | tasks.Start | tasks.Finish | tasks.Lose | tasks.Recall) -> bool:
        return bool(self.feeder.ok(command)["tasks"])

    @rule(number=NUMBERS, node=NODES, start=st.booleans())
    def assign(self, number: int, node: str, start: bool) -> None:
        life = self.lives[number]
        assignment = tasks.Assignment(node, (self.task(number),), start)
        assert self.says(tasks.Assign(1, (assignment,))) == (life.state == "pending")
        if life.state == "pending":
            life.state, life.node, life.attempt = "running" if start else "assigned", node, life.attempt + 1

    @rule(number=NUMBERS, node=NODES, behind=BEHIND)
    def start(self, number: int, node: str, behind: int) -> None:
        life = self.lives[number]
        starting = tasks.Starting(node, self.task(number), life.attempt - behind)
        may = life.is_at(node, behind) and life.state != "stopping"
        assert self.says(tasks.Start(1, (starting,))) == may
        if may:
            life.state = "running"

    @rule(number=NUMBERS, node=NODES, behind=BEHIND, exit_code=st.sampled_from([0, 1, None]))
    def finish(self, number: int, node: str, behind: int, exit_code: int | None) -> None:
        life = self.lives[number]
        ending = tasks.Ending(node, self.task(number), life.attempt - behind, exit_code)
        changes = life.is_at(node, behind) and life.end(exit_code)
        assert self.says(tasks.Finish((ending,))) == changes

    @rule(number=NUMBERS, node=NODES, behind=BEHIND)
    def lose(self, number: int, node: str, behind: int) -> None:
        life = self.lives[number]
        item = (self.task(number), life.attempt - behind)
        changes = life.is_at(node, behind) and life.end(None)
        assert self.says(tasks.Lose(1, node, (item,))) == changes

    @rule(number=NUMBERS, behind=BEHIND)
    def recall(self, number: int, behind: int) -> None:
        life = self.lives[number]
        may = not behind and life.state == "assigned"
        assert self.says(tasks.Recall(1, ((self.task(number), life.attempt - behind),))) == may
        if may:
            life.state = "pending"

    @rule(number=NUMBERS)
    def cancel(self, number: int) -> None:
        life = self.lives[number]
        [result] = self.feeder.do(tasks.Cancel(self.names[number]))
        assert isinstance(result, Rejected) == (life.state in {"succeeded", "failed", "cancelled"})
        if life.state in {"pending", "assigned"}:
            life.state = "cancelled"
        elif life.state == "running":
            life.state = "stopping"

    @rule(number=NUMBERS)
    def retry(self, number: int) -> None:
        life = self.lives[number]
        [result] = self.feeder.do(tasks.Retry(self.names[number]))
        is_waiting = life.state == "pending" and life.failures and life.wait_ended_after != life.attempt
        assert isinstance(result, Rejected) == (life.state not in {"failed", "cancelled"} and not is_waiting)
        if is_waiting:
            life.wait_ended_after = life.attempt
        if life.state in {"failed", "cancelled"}:
            life.state, life.failures, life.losses = "pending", 0, 0

    @rule(number=NUMBERS, reason=st.sampled_from(["", "no node fits"]))
    def explain(self, number: int, reason: str) -> None:
        self.feeder.ok(tasks.Explain(1, ((int(self.names[number]), reason),)))

    @invariant()
    def show_says_the_same(self) -> None:
        for name, life in zip(self.names, self.lives, strict=True):
            shown = self.feeder.ask(tasks.Show(name))
            state = "running" if life.state == "stopping" else life.state
            assert shown.state == state
            assert shown.attempt == life.attempt
            assert sum(attempt.accepted for attempt in shown.attempts) <= 1
            numbers = [attempt.attempt for attempt in shown.attempts]
            assert numbers == sorted(set(numbers))


TestTasks = TasksModel.TestCase
TestTasks.settings = settings(
    max_examples=settings().max_examples // 2, stateful_step_count=25, deadline=None
)
