"""Gives a job's inputs times just before its start, in the order that they had on the client."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from raftos.launcher import layout
from raftos.launcher.files import StagedFiles

STEP_NS = 1_000_000
"""The distance between two inputs' times. Some build tools compare only milliseconds."""


def _definition() -> str | None:
    """Return the service or trigger that this task belongs to, as `layout.order_name` takes it."""
    if service := os.environ.get("RAFTOS_TASK_SERVICE"):
        return f"service/{service}"
    if trigger := os.environ.get("RAFTOS_TRIGGER_NAME"):
        return f"trigger/{trigger}"
    return None


def read_ages(staged: StagedFiles, manifest: layout.Manifest, manifest_sha256: str) -> dict[str, int]:
    """Return the ages of this task's inputs; empty if the client has sent no order. Raises JobError."""
    sha256 = os.environ.pop(layout.ORDER_VARIABLE, None)
    order: layout.Order | None = None
    if sha256:
        order = staged.read_json(sha256)
    elif layout.has_several_inputs(manifest):
        if stored := manifest.get("stored"):
            manifest_sha256 = stored["package"]
        if definition := _definition():
            order = staged.read_json_if_any(layout.order_name(manifest_sha256, definition))
        if order is None:
            order = staged.read_json_if_any(layout.order_name(manifest_sha256))
    if order is None:
        return {}
    if not order["shards"]:
        return order["ages"]
    shard = layout.shard_of(os.environ.get("RAFTOS_TASK_ITEM", ""), len(order["shards"]))
    return {**order["ages"], **staged.read_json(order["shards"][shard])}


def set_times(directory: Path, start_ns: int, ages: Mapping[str, int]) -> None:
    """Set the times of a directory and all below it, without following links. The default age is 0."""
    os.utime(directory, ns=(start_ns, start_ns))
    for parent, folders, files, descriptor in os.fwalk(directory):
        prefix = f"{parent}/".removeprefix(f"{directory}/")
        for name in (*folders, *files):
            time_ns = start_ns - ages.get(prefix + name, 0) * STEP_NS
            os.utime(name, ns=(time_ns, time_ns), dir_fd=descriptor, follow_symlinks=False)
