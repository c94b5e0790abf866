"""The warning about repeated restarts."""

import time
from contextlib import suppress

import pytest

from raftos.node.restarts import FILE_NAME, STABLE_AFTER_S, WINDOW_S, RestartHistory


def run_member(folder, endings):
    for ending in endings:
        with suppress(MemoryError), RestartHistory(folder, "n1"):
            if ending == "crash":
                raise MemoryError


def warnings_at_start(folder):
    with RestartHistory(folder, "n1") as history:
        return [(each.alarm, each.node) for each in history.warnings()]


@pytest.mark.parametrize("endings", [["crash"] * 3, ["crash", "stop"] * 2 + ["crash"], ["stop"] * 6])
def test_repeated_restarts_warn(tmp_path, endings):
    run_member(tmp_path, endings)
    assert warnings_at_start(tmp_path) == [("RESTARTS", "n1")]


@pytest.mark.parametrize("endings", [[], ["crash"] * 2, ["stop"] * 5])
def test_rollouts_and_single_crashes_do_not_warn(tmp_path, endings):
    run_member(tmp_path, endings)
    assert not warnings_at_start(tmp_path)


@pytest.mark.parametrize("shift_s", [2 * WINDOW_S, -2 * WINDOW_S])
def test_distant_crashes_are_not_counted(tmp_path, monkeypatch, shift_s):
    run_member(tmp_path, ["crash"] * 3)
    shifted_s = time.time() + shift_s
    monkeypatch.setattr(time, "time", lambda: shifted_s)
    assert not warnings_at_start(tmp_path)


def test_warning_ends_once_the_member_stays_up(tmp_path, monkeypatch):
    run_member(tmp_path, ["crash"] * 3)
    with RestartHistory(tmp_path, "n1") as history:
        later_s = time.monotonic() + STABLE_AFTER_S
        monkeypatch.setattr(time, "monotonic", lambda: later_s)
        assert not history.warnings()


@pytest.mark.parametrize("content", [b"", b"\xff\0", b"[]", b'{"is_running": true, "restarts": [1]}'])
def test_damaged_record_is_replaced(tmp_path, content):
    (tmp_path / FILE_NAME).write_bytes(content)
    run_member(tmp_path, ["crash"] * 3)
    assert warnings_at_start(tmp_path)


def test_unwritable_record_does_not_stop_the_member(tmp_path):
    (tmp_path / FILE_NAME).mkdir()
    assert not warnings_at_start(tmp_path)
