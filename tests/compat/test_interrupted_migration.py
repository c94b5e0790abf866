"""The migration from the first release, killed or out of space; and data of a newer version."""

import json
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from raftos.consensus.startup import open_data
from raftos.errors import StartupError
from raftos.levels import FORMAT, LEVEL
from raftos.state import db_files, storage
from raftos.state.machine import Machine
from tests.cluster.harness import disks
from tests.compat import stored_data
from tests.compat.releases import CURRENT, FIRST, RECORDS, SECOND, build
from tests.compat.upgraded_clusters import assert_contents, started

DIE_AT_STATEMENT = """
import itertools, os, pathlib, sqlite3, sys
from raftos.state.machine import Machine

connect, counter = sqlite3.connect, itertools.count()

def traced(*arguments, **options):
    db = connect(*arguments, **options)
    db.set_trace_callback(lambda _: next(counter) == int(sys.argv[3]) and os.kill(os.getpid(), 9))
    return db

sqlite3.connect = traced
Machine(pathlib.Path(sys.argv[1]), cluster_id=sys.argv[2])
"""


def member_of(commit, home):
    stored_data.unpack(RECORDS / commit / "home.tar.xz", home)
    data = home / "dev/data/n2/data"
    return data, json.loads((data / "identity.json").read_text())


@pytest.mark.nightly
@pytest.mark.timeout(1_200)  # Each statement takes a new process, which has a deadline of its own.
def test_migration_survives_a_kill_at_every_statement(tmp_path):
    formats, hashes = set(), set()
    for statement in range(1_000):
        data, identity = member_of(FIRST, tmp_path / str(statement))
        state, cluster_id = data / "state", identity["cluster_id"]
        command = [sys.executable, "-c", DIE_AT_STATEMENT, state, cluster_id, str(statement)]
        code = subprocess.run(command, check=False, timeout=60).returncode
        formats.add(storage.stored_format(state, cluster_id))
        with closing(Machine(state, cluster_id=cluster_id)) as machine:
            machine.check()
            hashes.add(machine.state_hash)
        if code != -signal.SIGKILL:
            break
    assert code == 0
    assert formats == {3, 10}
    assert len(hashes) == 1


@pytest.mark.nightly
@pytest.mark.timeout(180)
def test_both_versions_open_the_data_after_a_full_disk(tmp_path):
    if not disks.may_mount():
        pytest.skip("needs the right to mount a disk")
    old, home = build(FIRST, tmp_path / "release"), tmp_path / "disk" / "home"
    with disks.mounted(home.parent, "size=256m"):
        data, _ = member_of(FIRST, home)
        disks.fill(home.parent / "filler", spare_bytes=60_000)
        failed = CURRENT.run(
            "python", "-m", "raftos", "--config", data.with_name("member.json"), home=home, check=False
        )
        assert disks.tells_of_full_disk(failed.stderr.decode()), failed.stderr
        (home.parent / "filler").unlink()
        try:
            old.cli("dev", "start", "--detach", home=home)
        finally:
            old.cli("dev", "stop", home=home)
        with started(home, "dev", "start"):
            assert_contents(FIRST, stored_data.Api(home))


@pytest.mark.parametrize(
    ("statement", "value"),
    [
        ("UPDATE machine SET format = ?", FORMAT + 1),
        ("UPDATE tallies SET value = ? WHERE name = 'cluster.level'", LEVEL + 1),
    ],
)
def test_newer_data_is_rejected_untouched(tmp_path, statement, value):
    def files():
        return {file: file.read_bytes() for file in data.rglob("*") if file.is_file()}

    data, identity = member_of(SECOND, tmp_path)
    with closing(sqlite3.connect(db_files.current_file(data / "state"))) as db, db:
        db.execute(statement, (value,))
    before = files()
    with pytest.raises(StartupError, match="newer"):
        open_data(data, identity["cluster_id"], identity["member_id"])
    assert files() == before
