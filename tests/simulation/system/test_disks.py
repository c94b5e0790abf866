"""Directed faults for the journal's disk."""

import errno
import os

import pytest

from raftos.errors import Unavailable
from tests.simulation.history import Violation
from tests.simulation.system.cluster import simulate


def failing(code):
    def fail(*_):
        raise OSError(code, os.strerror(code))

    return fail


def test_member_with_a_full_disk_acknowledges_nothing_and_resumes(monkeypatch):
    async def scenario(cluster):
        async with cluster.client(timeout_s=3) as client:
            with monkeypatch.context() as patch:
                patch.setattr(os, "pwrite", failing(errno.ENOSPC))
                with pytest.raises(Unavailable):
                    await client.kv.put("a", "1")
            assert (await client.kv.put("b", "1")).version == 1

    simulate(scenario, members=1)


def test_member_exits_when_a_sync_fails():
    async def scenario(cluster):
        cluster.patch.setattr(os, "fdatasync", failing(errno.EIO))
        async with cluster.client() as client:
            await client.kv.put("a", "1")

    with pytest.raises(Violation, match="this member is stopping"):
        simulate(scenario, members=1)
