"""The supervisor's record after a power cut."""

import pytest

from raftos.agent.supervisor import procfs
from raftos.agent.supervisor.__main__ import clean_up
from raftos.agent.supervisor.record import Record


@pytest.mark.parametrize("size", [2, 70, 130])
def test_commands_of_a_record_with_zeros_are_lost(tmp_path, monkeypatch, size):
    monkeypatch.chdir(tmp_path)
    record = Record(file := tmp_path / "record")
    for run in ("1-1", "2-1"):
        record.note({"run": run, "boot": f"not {procfs.boot_id()}", "kind": "tree"})
    for run in ("1-1", "2-1"):
        record.note({"run": run, "pid": 1, "ticks": 1})
    record.note({"run": "2-1", "end": {"reason": "exited", "exit_code": 0}})
    whole = file.read_bytes()
    for at in range(0, len(whole) - size, 23):
        file.write_bytes(whole[:at] + bytes(size) + whole[at + size :])
        clean_up(loaded := Record(file))
        assert {known["end"]["reason"] for known in loaded.known.values()} == {"lost"}
