"""Copies one machine's state, and extracts it for another."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from raftos.state.machine import Copied, Machine
from raftos.state.snapshot import restore_file
from tests.unit.state.feeder import Feeder


def stands(machine: Machine) -> tuple[int, int, int, bytes]:
    return machine.applied_index, machine.time_ms, machine.revision, machine.state_hash


def pieces(path: Path) -> Iterator[bytes]:
    content = path.read_bytes()
    return (content[at : at + 50_000] for at in range(0, len(content), 50_000))


def extracted(path: Path, found: Copied, folder: Path) -> Path:
    return restore_file(pieces(path), folder, index=found.applied_index, state_hash=found.state_hash)


def incoming(source: Feeder, target: Feeder) -> Path:
    """Copy the state of `source`, and extract it into the directory of `target`."""
    copy = source.folder.parent / "for-another"
    return extracted(copy, source.machine.copy_to(copy), target.folder)
