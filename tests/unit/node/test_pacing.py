"""A snapshot rests as much as the event loop is busy, and only for a bounded time."""

import sqlite3
import threading
from types import SimpleNamespace

import pytest

from raftos.member.health import low_priority
from raftos.member.health.low_priority import MAX_SNAPSHOT_REST_S, SLICE_S, SnapshotPacer
from raftos.member.health.witness import Witness
from raftos.node.verifier import ROUND_S
from raftos.state import storage
from raftos.state.integrity import find_damage


def rest_s(monkeypatch, load, work_s, witness=None):
    """The total rest of a thread that works for `work_s` while the event loop uses `load` of a core."""
    clocks = SimpleNamespace(worked_s=0.0, rested_s=0.0)

    def now_s():
        return clocks.worked_s + clocks.rested_s

    def wait(seconds):
        clocks.rested_s += seconds

    fake = SimpleNamespace(
        monotonic=now_s,
        thread_time=lambda: clocks.worked_s,
        pthread_getcpuclockid=int,
        clock_gettime=lambda _: load * now_s(),
    )
    monkeypatch.setattr(low_priority, "time", fake)
    if witness:
        monkeypatch.setattr(witness, "_closed", SimpleNamespace(wait=wait))
    pace = witness.pacer() if witness else SnapshotPacer(SimpleNamespace(wait=wait))
    while clocks.worked_s < work_s:
        clocks.worked_s += SLICE_S / 3
        pace()
    return clocks.rested_s


def test_rest_follows_the_load(monkeypatch):
    idle_s, light_s, busy_s = (rest_s(monkeypatch, load, 0.5) for load in (0.02, 0.1, 0.6))
    assert idle_s == 0 < light_s < 1
    assert busy_s > 4


def test_steady_load_delays_a_snapshot_only_for_a_bounded_time(monkeypatch):
    assert rest_s(monkeypatch, 1.0, 10) == pytest.approx(MAX_SNAPSHOT_REST_S)


def test_stop_ends_the_work():
    pace = SnapshotPacer(stopped := threading.Event())
    pace()
    stopped.set()
    with pytest.raises(InterruptedError):
        pace()


def test_interrupted_check_is_not_damage():
    verdict = "unable to validate the inverted index for FTS5 table main.words: interrupted"
    with pytest.raises(sqlite3.OperationalError, match="interrupted"):
        find_damage(SimpleNamespace(execute=lambda _: [(verdict,)]))


def test_rests_end_before_peers_stop_waiting():
    assert MAX_SNAPSHOT_REST_S < ROUND_S


@pytest.mark.parametrize("is_nearly_full", [False, True])
def test_snapshot_does_not_rest_on_a_nearly_full_disk(monkeypatch, is_nearly_full):
    machine = SimpleNamespace(space=SimpleNamespace(should_reclaim=is_nearly_full))
    witness = Witness(None, machine, None, None)
    assert (rest_s(monkeypatch, 1.0, 0.1, witness) == 0) == is_nearly_full


def test_interrupted_scan_of_a_table_is_not_damage(monkeypatch, tmp_path):
    verdicts = [("unable to validate the inverted index for FTS5 table main.words: interrupted",)]
    db = SimpleNamespace(execute=lambda _: verdicts, set_progress_handler=lambda *_: None, close=lambda: None)
    monkeypatch.setattr(storage, "connect_reader", lambda *_: db)
    with pytest.raises(sqlite3.OperationalError, match="interrupted"):
        storage.damage(tmp_path / "state.sqlite3", "words")
