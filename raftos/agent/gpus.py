"""Detects the node's NVIDIA GPUs, and their names in `CUDA_VISIBLE_DEVICES`.

The N of `/dev/nvidiaN` is a minor number, while CUDA counts the accessible GPUs from 0. The two differ in a
container that was given only some of the host's GPUs.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import structlog

from raftos.agent import programs

TIMEOUT_S = 15.0
VISIBLE = "CUDA_VISIBLE_DEVICES"
_DEVICE = re.compile(r"nvidia([0-9]+)")

_log = structlog.get_logger(__name__)


def detect_gpus(devices: Path = Path("/dev")) -> tuple[str, ...]:
    """Return one name for each GPU of this node.

    The name is its UUID, or its index where that is unambiguous, as some programs expect numbers.
    """
    uuids = _query_uuids()  # This comes first, because nvidia-smi creates missing device files if it may.
    minors = sorted(int(found[1]) for file in devices.iterdir() if (found := _DEVICE.fullmatch(file.name)))
    needs_uuids = uuids and minors != list(range(len(uuids)))
    names = uuids if needs_uuids else tuple(map(str, range(len(minors))))
    return _visible(names, uuids, os.environ[VISIBLE]) if names and VISIBLE in os.environ else names


def _visible(names: tuple[str, ...], uuids: tuple[str, ...], listed: str) -> tuple[str, ...]:
    """Return the GPUs that the daemon's own variable lists. As in CUDA, an invalid entry ends the list."""
    if listed == "all":  # A common mix-up with NVIDIA_VISIBLE_DEVICES, which must not hide the GPUs.
        return names
    by_index = {str(index): name for index, name in enumerate(names)}
    found = []
    for entry in filter(None, map(str.strip, listed.split(","))):
        is_uuid = entry.startswith("GPU-") and (not uuids or any(each.startswith(entry) for each in uuids))
        if not (entry in by_index or is_uuid or entry.startswith("MIG-")):
            _log.warning(f"{VISIBLE} names an unknown GPU; ignoring the rest of the list", gpu=entry)
            break
        found.append(by_index.get(entry, entry))
    return tuple(dict.fromkeys(found))


def check_declared(gpus: tuple[str, ...], declared: int) -> None:
    """Log a warning if the settings declare more GPUs than were found."""
    if declared > len(gpus):
        _log.warning(
            "the setting `resources` has more GPUs than were found, so some tasks get none of their own",
            declared=declared,
            found=len(gpus),
        )


def inherited_variables(gpus: tuple[str, ...]) -> dict[str, str]:
    """Return the daemon's `CUDA_VISIBLE_DEVICES` for the tasks of a node without GPUs to allocate.

    Hidden GPUs then stay hidden.
    """
    return {VISIBLE: os.environ[VISIBLE]} if not gpus and VISIBLE in os.environ else {}


def _query_uuids() -> tuple[str, ...]:
    """Return the UUIDs of the GPUs from `nvidia-smi`; empty if it is missing or fails."""
    if (program := shutil.which("nvidia-smi")) is None:
        return ()
    try:
        output = programs.run_blocking([program, "--query-gpu=uuid", "--format=csv,noheader"], TIMEOUT_S)
    except (OSError, subprocess.SubprocessError) as error:
        _log.warning("nvidia-smi failed; counting the GPUs' device files instead", reason=str(error))
        return ()
    return tuple(re.findall(r"^GPU-[\w-]+", output, re.MULTILINE))
