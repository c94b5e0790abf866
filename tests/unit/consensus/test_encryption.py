"""A member that requires encryption has no link with one that has neither a key nor `--plaintext`."""

import asyncio
from contextlib import AsyncExitStack

import msgspec
import pytest

from raftos.config import Voter
from raftos.consensus.base import Unencrypted
from raftos.consensus.driver import Driver
from raftos.consensus.encryption import EncryptionGate
from raftos.consensus.links.handshake import Encryption
from raftos.consensus.startup import open_data
from raftos.levels import LEVEL
from raftos.state.command import encode_request, new_request_id
from raftos.state.domains import members
from tests.ports import free_port
from tests.unit.consensus.driver_harness import config
from tests.waiting import accept_backlog

pytestmark = pytest.mark.real_time


class Members(AsyncExitStack):
    """Three founders, each with a driver on real files and ports."""

    def __init__(self, folder):
        super().__init__()
        self._folder = folder
        self._drivers = []
        self._voters = tuple(Voter(each, each, f"127.0.0.1:{free_port()}", "") for each in ("m1", "m2", "m3"))

    async def start(self, number, disk, *, joined=False):
        own = self._voters[number - 1]
        folder = self._folder / own.id
        folder.mkdir()
        settings = msgspec.structs.replace(
            config(folder, heartbeat_ms=50),
            member_id=own.id,
            voters=self._voters,
            peer_address=own.peer_address,
            joined=joined,
        )
        opened = open_data(folder, "test", own.id)
        self.callback(opened.machine.close)
        driver = Driver(settings, (bytes(32),), opened, disk=disk)
        await driver.start()
        self._drivers.append(driver)
        return driver

    async def __aexit__(self, *details):
        """Stop all drivers together, so that none dials a port that is closing."""
        await accept_backlog()
        await asyncio.gather(*(each.stop() for each in self._drivers))
        return await super().__aexit__(*details)


async def until(condition):
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(0.01)


async def commit(driver, command):
    await until(lambda: driver.status().has_quorum)
    request = encode_request(new_request_id(driver.cluster_time_ms()), command)
    await driver.propose([request], driver.now() + 20)


async def assert_stopped(driver):
    with pytest.raises(Unencrypted):
        await asyncio.wait_for(driver.failed, 20)


async def test_encrypted_founder_links_only_with_declared_peers(tmp_path):
    async with Members(tmp_path) as cluster:
        encrypted = await cluster.start(1, "encrypted")
        keyless = await cluster.start(2, "undeclared")
        await assert_stopped(keyless)
        await cluster.start(3, "plaintext")
        await until(lambda: encrypted.status().has_quorum)
        assert encrypted.status().connected == ("m3",)


@pytest.mark.slow
async def test_setting_closes_the_link_with_a_member_without_a_key(tmp_path):
    async with Members(tmp_path) as cluster:
        sender = await cluster.start(1, "plaintext")
        await cluster.start(2, "plaintext")
        await commit(sender, members.Register("m1", "n1", "", "", "1", LEVEL))
        keyless = await cluster.start(3, "undeclared")
        await until(lambda: "m3" in sender.status().connected)
        await commit(sender, members.RecordDisk("m1", "encrypted"))
        await until(lambda: "m3" not in sender.status().connected)
        await assert_stopped(keyless)


async def test_encrypted_member_joins_a_cluster_without_keys(tmp_path):
    async with Members(tmp_path) as cluster:
        await cluster.start(1, "undeclared")
        await cluster.start(2, "undeclared")
        encrypted = await cluster.start(3, "encrypted", joined=True)
        await until(lambda: encrypted.status().has_quorum)


async def test_late_founder_does_not_stop_a_cluster_that_serves(tmp_path):
    opened = open_data(tmp_path, "test", "m1")
    driver = Driver(config(tmp_path), (bytes(32),), opened)
    await driver.start()
    try:
        await commit(driver, members.Register("m1", "n1", "", "", "1", LEVEL))
        stops = []
        gate = EncryptionGate(config(tmp_path), opened, "undeclared", stops.append)
        assert gate.objection(Encryption("encrypted", is_encrypted_founder=True))
        assert not stops
        assert not EncryptionGate(config(tmp_path), opened, "encrypted", stops.append).is_encrypted_founder
    finally:
        await driver.stop()
        opened.machine.close()
