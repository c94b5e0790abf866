"""Samples NVIDIA GPUs with `nvidia-smi`. A failed sample clears the values, so that none goes stale."""

from __future__ import annotations

import asyncio
import math
import shutil
from contextlib import suppress

import structlog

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
        program, was_working = shutil.which("nvidia-smi"), True
        while program:
            try:
                self.latest, was_working = parse(await self._query(program)), True
            except OSError as error:
                if was_working:
                    _log.warning("cannot sample the GPUs", reason=str(error) or "nvidia-smi timed out")
                self.latest, was_working = (), False
            await asyncio.sleep(INTERVAL_S)

    async def _query(self, program: str) -> str:
        process = await asyncio.create_subprocess_exec(
            program,
            f"--query-gpu=uuid,{','.join(_FIELDS)}",
            "--format=csv,noheader,nounits",
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
        )
        try:
            output, _ = await asyncio.wait_for(process.communicate(), TIMEOUT_S)
        except BaseException:
            with suppress(ProcessLookupError):
                process.kill()
            await asyncio.wait_for(process.wait(), TIMEOUT_S)
            raise
        if process.returncode:
            raise OSError(f"nvidia-smi exited with {process.returncode}")
        return output.decode(errors="replace")


def parse(output: str) -> tuple[GpuLoad, ...]:
    rows = (line.split(",") for line in output.splitlines())
    return tuple(
        GpuLoad(uuid[:64], *map(_number, values, _FIELDS.values()))
        for uuid, *values in rows
        if uuid.startswith("GPU-") and len(values) == len(_FIELDS)
    )[:MAX_GPUS]


def _number(text: str, factor: float) -> float | None:
    try:
        value = float(text) * factor
    except ValueError:  # `[N/A]`, `[Not Supported]`
        return None
    return value if math.isfinite(value) else None
