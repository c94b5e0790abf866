"""The supervisor's record after a power cut, on a full disk, and through compaction."""

import pytest

from raftos.agent.supervisor import procfs
from raftos.agent.supervisor.__main__ import clean_up
from raftos.agent.supervisor.record import CommandRecord
from tests.unit.filling import full_disk


@pytest.mark.parametrize("size", [2, 70, 130])
def test_commands_of_a_record_with_zeros_are_lost(tmp_path, monkeypatch, size):
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "record"
    record = CommandRecord(file)
    for run in ("1-1", "2-1"):
        record.append({"run": run, "boot": f"not {procfs.boot_id()}", "kind": "tree"})
    for run in ("1-1", "2-1"):
        record.append({"run": run, "pid": 1, "ticks": 1})
    record.append({"run": "2-1", "end": {"reason": "exited", "exit_code": 0}})
    whole = file.read_bytes()
    for at in range(0, len(whole) - size, 23):
        file.write_bytes(whole[:at] + bytes(size) + whole[at + size :])
        loaded = CommandRecord(file)
        clean_up(loaded)
        assert {entry["end"]["reason"] for entry in loaded.entries.values()} == {"lost"}


def test_half_written_line_does_not_damage_the_next(tmp_path):
    file = tmp_path / "record"
    record = CommandRecord(file)
    record.append({"run": "1-1", "boot": "this"})
    with full_disk(file.stat().st_size + 5):
        record.append_best_effort({"run": "1-1", "end": {}})
    assert "end" in record.entries["1-1"]
    record.append({"run": "2-1", "boot": "this"})
    assert CommandRecord(file).entries == {run: {"run": run, "boot": "this"} for run in ("1-1", "2-1")}


def test_compaction_keeps_a_running_command(tmp_path, monkeypatch):
    monkeypatch.setattr("raftos.agent.supervisor.record.COMPACT_BYTES", 500)
    file = tmp_path / "record"
    record = CommandRecord(file)
    record.append({"run": "long", "boot": "this"})
    for run in map(str, range(20)):
        record.append({"run": run, "boot": "this"})
        record.append_best_effort({"run": run, "forgotten": True})
    assert file.stat().st_size <= 500
    assert CommandRecord(file).entries == {"long": {"run": "long", "boot": "this"}}
