"""Real daemons that checkpoint in steps, with a dead member, a slow disk and power cuts.

On their small disks, a write-ahead log (WAL) soon needs such a checkpoint. The shim counts its steps.
"""

import asyncio
import random
import shutil
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

from raftos.errors import Unavailable
from raftos.state import db_files, storage
from raftos.state.domains.kv import TxnPut
from tests.cluster.harness.disks import Image
from tests.cluster.harness.shim import shimmed_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.nightly, pytest.mark.timeout(300)]

SNAPSHOT_LOG_BYTES = 8 << 20
WRITERS = 4
GROUP_KEYS = 32
"""A transaction writes one group of keys, which are far apart."""
VALUE_BYTES = 2_000
WRITE_INTERVAL_S = 0.03
"""Limits the rate on a fast machine, because the logs overshoot by what is written during a snapshot."""
WAIT_S = 100
MAX_JOURNAL_BYTES = 128 << 20
"""As in docs/limits.md: 16 times the state of a few MiB, and some segments."""


def key_of(writer, group, number):
    return f"{number}/{writer}/{group}"


def value_of(key, serial):
    return serial.to_bytes(8) + random.Random(f"{key} {serial}").randbytes(VALUE_BYTES)


class Load:
    """Writers that each overwrite `groups` groups in turn, and record the last acknowledged writes."""

    def __init__(self, cluster, groups):
        self._groups = groups
        self._cluster = cluster
        self._acknowledged = {}
        self._serials = [0] * WRITERS
        self.written_bytes = 0

    @contextmanager
    def running(self, members):
        stop = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            writing = pool.submit(asyncio.run, self._run(members, stop))
            try:
                yield
            finally:
                stop.set()
                writing.result()

    async def _run(self, members, stop):
        async with self._cluster.async_client([member.endpoint for member in members]) as client:
            writers = [asyncio.create_task(self._write(client, writer)) for writer in range(WRITERS)]
            await asyncio.to_thread(stop.wait)
            for writer in writers:
                writer.cancel()
            for writer in writers:
                with suppress(asyncio.CancelledError):
                    await writer

    async def _write(self, client, writer):
        while True:
            self._serials[writer] += 1
            serial = self._serials[writer]
            group = serial % self._groups
            keys = [key_of(writer, group, number) for number in range(GROUP_KEYS)]
            next_write_s = time.monotonic() + WRITE_INTERVAL_S
            with suppress(Unavailable):
                await client.kv.txn(writes=[TxnPut(key, value_of(key, serial)) for key in keys])
                self._acknowledged[writer, group] = serial
                self.written_bytes += GROUP_KEYS * VALUE_BYTES
            await asyncio.sleep(next_write_s - time.monotonic())

    def check(self):
        """Assert that each group holds one whole transaction, which is the last acknowledged or later."""
        with self._cluster.client(timeout_s=60) as client:
            stored = {entry.key: entry.value for entry in client.kv.list()}
        assert self._acknowledged
        for (writer, group), acknowledged in self._acknowledged.items():
            keys = [key_of(writer, group, number) for number in range(GROUP_KEYS)]
            serial = int.from_bytes(stored[keys[0]][:8])
            assert serial >= acknowledged
            assert [key for key in keys if stored[key] != value_of(key, serial)] == []


@pytest.fixture
def cluster(tmp_path):
    with shimmed_cluster(tmp_path) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def disks(cluster):
    """Start the members, each on its own ext4 filesystem, where a WAL's limit is about 30 MiB."""
    with ExitStack() as stack:
        images = []
        for member in cluster.members:
            cluster.configure(member, snapshot_log_bytes=SNAPSHOT_LOG_BYTES)
            image = Image(cluster.dev.home(member).data, encrypt=False, size="1G")
            stack.callback(image.file.unlink)
            images.append(stack.enter_context(image))
            (image.folder / "lost+found").rmdir()
            image.folder.chmod(0o700)
        stack.callback(cluster.kill, *cluster.members)
        cluster.start()
        yield images


def state_file(cluster, member):
    return db_files.current_file(cluster.dev.home(member).data / "state")


def wal_file(cluster, member):
    return db_files.beside(state_file(cluster, member), "-wal")


def size_of(files):
    size_bytes = 0
    for file in files:
        with suppress(FileNotFoundError):
            size_bytes += file.stat().st_size
    return size_bytes


@pytest.mark.parametrize("fault", ["dead", "slow"])
def test_logs_stay_bounded_beside_a_faulty_member(cluster, fault):
    faulty = cluster.followers()[0]
    healthy = [member for member in cluster.members if member is not faulty]
    running = healthy if fault == "dead" else cluster.members
    if fault == "dead":
        cluster.kill(faulty)
    else:
        cluster.of(faulty).delay_syncs(100)  # With longer ones, it seems idle, and needs no steps.
        cluster.of(faulty).delay_ranges(100)
    # A WAL grows beyond its limit during a snapshot's read, and in the pause between two checkpoints.
    max_wal_bytes = 3 * storage.wal_limit_bytes(state_file(cluster, healthy[0]))
    load = Load(cluster, groups=4)

    def is_enough():
        for member in healthy:
            assert size_of([wal_file(cluster, member)]) < max_wal_bytes
            assert size_of((cluster.dev.home(member).data / "journal").iterdir()) < MAX_JOURNAL_BYTES
        have_stepped = all(cluster.of(member).count("steps") for member in running)
        return have_stepped and load.written_bytes > 1.25 * MAX_JOURNAL_BYTES

    with load.running(healthy):
        wait_until("checkpoints in steps, and more writes than the logs may hold", is_enough, WAIT_S)
    if fault == "dead":
        cluster.start(faulty)
    cluster.of(faulty).heal()
    cluster.settle()
    load.check()


def cut_power(cluster, disks):
    """Cut the power of all members, and leave them stopped."""
    for member in cluster.members:  # Otherwise they would outlive their disks, and log errors.
        cluster.pause(member)
    for disk in disks:
        disk.cut_power()
    cluster.kill(*cluster.members)
    for member, disk in zip(cluster.members, disks, strict=True):
        cluster.of(member).heal()
        disk.restore_power()


def assert_intact(state, scratch):
    """Check a copy, so that the member recovers from exactly what the cut has left."""
    scratch.mkdir()
    for file in (state, db_files.beside(state, "-wal")):
        shutil.copy(file, scratch)
    with closing(sqlite3.connect(scratch / state.name)) as db:
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    shutil.rmtree(scratch)


def wal_salt(cluster, member):
    """Return the part of the WAL's header that each restart changes."""
    with wal_file(cluster, member).open("rb") as file:
        return file.read(24)[16:]


@pytest.mark.parametrize("moment", ["between the steps", "after the restart"])
def test_power_cut_during_a_checkpoint_loses_nothing(cluster, disks, tmp_path, moment):
    members = cluster.members
    load = Load(cluster, groups=64)  # Many, so that later frames do not replace all moved pages.
    with load.running(members):
        # Until then, the journal alone could rebuild the state.
        wait_until(
            "log compaction", lambda: all("trimmed the log" in cluster.log(each) for each in members), WAIT_S
        )
        steps = {}
        for member in members:
            cluster.of(member).hold_steps()
            steps[member.name] = cluster.of(member).count("steps")
        wait_until(
            "all members are in a checkpoint in steps",
            lambda: all(cluster.of(each).count("steps") > steps[each.name] for each in members),
            WAIT_S,
        )
        if moment == "after the restart":
            salts = {member.name: wal_salt(cluster, member) for member in members}
            for member in members:
                cluster.of(member).heal()
            wait_until(
                "the WALs restart",
                lambda: all(wal_salt(cluster, each) != salts[each.name] for each in members),
            )
        cut_power(cluster, disks)
    for member in members:
        assert_intact(state_file(cluster, member), tmp_path / "copy")
    cluster.start()
    cluster.settle()
    wait_until("no alarms", lambda: not cluster.status(members[0])["alarms"])
    load.check()
