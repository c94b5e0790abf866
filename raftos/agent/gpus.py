"""Detects the node's NVIDIA GPUs, and their names in `CUDA_VISIBLE_DEVICES`.

The N of `/dev/nvidiaN` is a minor number, while CUDA counts the accessible GPUs from 0. The two differ in a
container that was given only some of the host's GPUs.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import structlog

from raftos.agent import programs

TIMEOUT_S = 15.0
_DEVICE = re.compile(r"nvidia([0-9]+)")

_log = structlog.get_logger(__name__)


def detect_gpus(devices: Path = Path("/dev")) -> tuple[str, ...]:
    """One name per GPU: its UUID, or its index where that is unambiguous, as some programs expect numbers."""
    uuids = _query_uuids()  # This comes first, because nvidia-smi creates missing device files if it may.
    minors = sorted(int(found[1]) for file in devices.iterdir() if (found := _DEVICE.fullmatch(file.name)))
    if uuids and minors != list(range(len(uuids))):
        return uuids
    return tuple(map(str, range(len(minors))))


def _query_uuids() -> tuple[str, ...]:
    if (program := shutil.which("nvidia-smi")) is None:
        return ()
    try:
        output = programs.run_blocking([program, "--query-gpu=uuid", "--format=csv,noheader"], TIMEOUT_S)
    except (OSError, subprocess.SubprocessError) as error:
        _log.warning("nvidia-smi failed; counting the GPUs' device files instead", reason=str(error))
        return ()
    return tuple(re.findall(r"^GPU-[\w-]+", output, re.MULTILINE))
