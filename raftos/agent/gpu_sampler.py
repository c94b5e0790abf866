"""Samples NVIDIA GPUs with `nvidia-smi`. A failed sample clears the values, so that none goes stale."""

from __future__ import annotations

import asyncio
import math
import shutil
import subprocess

import structlog

from raftos.agent import programs
from raftos.rpc.agents import MAX_GPUS, GpuLoad

INTERVAL_S = 10.0
TIMEOUT_S = 5.0

_FIELDS = {
    "utilization.gpu": 0.01,
    "memory.used": 2**20,
    "memory.total": 2**20,
    "temperature.gpu": 1,
    "power.draw": 1,
}
"""The fields to query, in `GpuLoad` order, each with its conversion factor from percent or MiB."""
_log = structlog.get_logger(__name__)


class GpuSampler:
    def __init__(self) -> None:
        self.latest: tuple[GpuLoad, ...] = ()

    async def run(self) -> None:
        """Sample until cancelled; returns immediately on a host without `nvidia-smi`."""
        program = shutil.which("nvidia-smi")
        was_working = True
        while program:
            try:
                self.latest = parse(await self._query(program))
                was_working = True
            except (OSError, subprocess.SubprocessError) as error:
                if was_working:
                    _log.warning("cannot sample the GPUs", reason=str(error) or "nvidia-smi timed out")
                self.latest = ()
                was_working = False
            await asyncio.sleep(INTERVAL_S)

    async def _query(self, program: str) -> str:
        """Run `nvidia-smi`, and return one CSV line of load figures per GPU."""
        argv = [program, f"--query-gpu=uuid,{','.join(_FIELDS)}", "--format=csv,noheader,nounits"]
        return await programs.run(argv, TIMEOUT_S)


def parse(output: str) -> tuple[GpuLoad, ...]:
    """Parse the CSV output of `nvidia-smi` into one load sample per GPU."""
    rows = (line.split(",") for line in output.splitlines())
    return tuple(
        GpuLoad(uuid[:64], *map(_number, values, _FIELDS.values()))
        for uuid, *values in rows
        if uuid.startswith("GPU-") and len(values) == len(_FIELDS)
    )[:MAX_GPUS]


def _number(text: str, factor: float) -> float | None:
    """Parse a figure of `nvidia-smi` and scale it by `factor`; None if it is unavailable."""
    try:
        value = float(text) * factor
    except ValueError:  # `[N/A]`, `[Not Supported]`
        return None
    return value if math.isfinite(value) else None
