"""GPU sampling, with a script in place of nvidia-smi."""

import asyncio

import pytest

from raftos.agent import gpu_sampler, gpus
from raftos.agent.containers import ContainerEngine
from raftos.rpc.agents import GpuLoad
from tests.unit.agent.agent_harness import pid_in
from tests.unit.agent.nvidia_smi import install_nvidia_smi
from tests.unit.agent.supervisor_harness import is_alive
from tests.waiting import until


def test_unavailable_values_and_other_lines_are_skipped():
    output = "WARNING: infoROM\n\nGPU-a, 50, 1, 2, 60, 71.5\r\nGPU-b, [N/A], nan, 2, [Not Supported], \n"
    assert gpu_sampler.parse(output) == (
        GpuLoad("GPU-a", 0.5, 2**20, 2**21, temperature_celsius=60, power_watts=71.5),
        GpuLoad("GPU-b", memory_total_bytes=2**21),
    )


@pytest.mark.parametrize("script", ["exit 9", "exec sleep 600"])
async def test_failed_or_hanging_program_clears_the_sample(tmp_path, monkeypatch, script):
    install_nvidia_smi(tmp_path, monkeypatch, script)
    monkeypatch.setattr(gpu_sampler, "TIMEOUT_S", 0.5)
    sampler = gpu_sampler.GpuSampler()
    sampler.latest = (GpuLoad("GPU-old"),)
    task = asyncio.create_task(sampler.run())
    while sampler.latest and not task.done():  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    assert task.cancel(), "the sampler keeps running"
    await asyncio.wait([task])


@pytest.mark.parametrize("caller", ["sampler", "podman", "detection"])
async def test_hanging_wrapper_is_killed_with_its_child(tmp_path, monkeypatch, caller):
    install_nvidia_smi(tmp_path, monkeypatch, f"sleep 30 >&- 2>&- & echo $! >{tmp_path}/pid; wait")
    if caller == "detection":
        monkeypatch.setattr(gpus, "TIMEOUT_S", 0.5)
        assert gpus._query_uuids() == ()
    else:
        engine = ContainerEngine(str(tmp_path / "nvidia-smi"), "node", tmp_path)
        task = asyncio.create_task(
            engine.sweep(bool) if caller == "podman" else gpu_sampler.GpuSampler().run()
        )
        await until(lambda: pid_in(tmp_path))
        task.cancel()
        await asyncio.wait([task])
    await until(lambda: not is_alive(pid_in(tmp_path)))
