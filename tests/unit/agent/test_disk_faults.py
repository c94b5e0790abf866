"""The agent's own files, on a disk that hangs or fails."""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftos.agent.certificates import InstanceCertificates
from raftos.agent.output_names import OutputNames
from raftos.agent.supervisor.run import Order
from raftos.rpc.services import WorkloadCertificate
from tests.unit.agent.supervisor_harness import LIMIT_S
from tests.waiting import until

pytestmark = pytest.mark.real_time


async def test_cancelled_instance_leaves_no_private_key(tmp_path, monkeypatch):
    hangs, recovered, mkdir = threading.Event(), threading.Event(), os.mkdir

    def slow_mkdir(*arguments):
        hangs.set()
        recovered.wait(LIMIT_S)
        mkdir(*arguments)

    async def sign(_):
        return WorkloadCertificate("certificate", "roots")

    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    monkeypatch.setattr(os, "mkdir", slow_mkdir)
    certificates = InstanceCertificates(tmp_path, None, sign)
    providing = asyncio.create_task(certificates.provide(Order("1-1", [], {})))
    await until(hangs.is_set)
    providing.cancel()
    await asyncio.wait([providing])
    recovered.set()
    assert not await asyncio.to_thread(certificates.folder("1-1").exists)  # Queued behind the writes.


async def test_failed_save_of_the_output_names_is_retried(tmp_path, monkeypatch):
    failures, fsync = [OSError("disk failure")], os.fsync

    def failing_fsync(descriptor):
        if failures:
            raise failures.pop()
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", failing_fsync)
    monkeypatch.setattr("raftos.agent.output_names.RETRY_S", 0)
    file = tmp_path / "clusters.json"
    names = OutputNames(file)
    names.switch_to("first")
    names.switch_to("restored")
    saving = asyncio.create_task(names.keep_saving())
    await until(file.exists)
    saving.cancel()
    await asyncio.wait([saving])
    assert not failures
    assert OutputNames(file).of("1-1") == names.of("1-1") != "1-1"
