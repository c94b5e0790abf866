"""Stdout has the accepted attempt once, or the output is reported as incomplete."""

import msgspec
import pytest

from raftos.rpc.machines import Piece
from raftos.state.domains.tasks.types import TaskDetail
from raftos_cli.common.base import Invocation
from raftos_cli.task.printer import AttemptFilter, Printer

GAPS = {"GAP": Piece(0, "gap", b"", 9), "LEFT": Piece(0, "gap", b"", 0)}


def task(state, attempt):
    return TaskDetail(
        id="7", state=state, attempt=attempt, argv=("x",), needs={}, priority=50, created_ms=0, since_ms=0
    )


@pytest.mark.parametrize(
    ("hold", "outputs", "printed", "is_complete"),
    [
        (True, ["a b", "x y"], "xy", True),
        (True, ["a GAP", "x"], "x", True),
        (True, ["a GAP b"], "ab", False),
        (False, ["ab", "a", "a bc d"], "abcd", True),
        (False, ["a b", "x yz"], "abxyz", False),
        (False, ["a b", "a"], "aba", False),
        (False, ["a LEFT", "a b"], "ab", True),
        (False, ["a LEFT"], "a", False),
    ],
)
def test_attempts(capsys, hold, outputs, printed, is_complete):
    printer = Printer(Invocation())
    with AttemptFilter.open(printer, hold=hold) as attempts:
        for attempt, output in enumerate(outputs, 1):
            attempts.feed(task("running", attempt))
            for word in output.split():
                attempts.feed(GAPS.get(word) or Piece(0, "stdout", word.encode()))
        attempts.feed(task("succeeded", len(outputs)))
    out, err = capsys.readouterr()
    assert out == printed
    assert printer.is_complete == is_complete
    assert ("Error" not in err) == is_complete


def test_preemptible_task_streams_every_attempt_that_resumes(capsys):
    printer = Printer(Invocation())
    with AttemptFilter.open(printer, hold=False) as attempts:
        for attempt, (output, printed) in enumerate(
            [("abc", "abc"), ("abcd", "d"), ("x", "x"), ("a", "a")], 1
        ):
            attempts.feed(msgspec.structs.replace(task("running", attempt), preemptible=True))
            attempts.feed(Piece(0, "stdout", output.encode()))
            assert capsys.readouterr().out == printed
    assert printer.is_complete
