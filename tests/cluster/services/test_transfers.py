"""An ordinary user moves, exports and imports volumes on the cluster of the team how-to."""

import io
import os
import re
import stat
import subprocess
import tarfile
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from raftos.errors import Conflict
from tests.cluster.harness.agents import needs_root
from tests.cluster.harness.gateway import needs
from tests.cluster.harness.team_hosts import TeamHosts
from tests.cluster.services.instances import healthy
from tests.waiting import wait_until
from tools.markdown import ROOT

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600), needs_root]
WRITER = """
cd $RAFTOS_VOLUME_DATA
[ -e filler ] || head -c 40M /dev/urandom > filler
while :; do line=$(date +%s%N); echo $line >> lines; echo $line >> {}; sleep 0.05; done
"""


@pytest.fixture
def team(tmp_path):
    with closing(TeamHosts(tmp_path)) as hosts:
        hosts.set_up("a", "b", "c")
        yield hosts


def postgres(ann, *argv):
    found = []
    wait_until("PostgreSQL is healthy", lambda: found.extend(healthy(ann)) or found, 120)
    variables = {"PGHOST": "127.0.0.1", "PGPORT": str(found[0].ports["sql"]), "PGUSER": "shop"}
    variables |= {"PGPASSWORD": "secret", "PGDATABASE": "postgres"}
    return subprocess.run(
        argv, env=os.environ | variables, capture_output=True, text=True, check=False, timeout=120
    )


def count_rows(ann):
    """The number of pgbench's transactions, provided that its tables agree."""
    balance = "SELECT sum(abalance) FROM pgbench_accounts"
    query = f"SELECT count(*) FROM pgbench_history HAVING sum(delta) = ({balance})"  # noqa: S608
    return int(postgres(ann, "psql", "-Atc", query).stdout)


def move_under_load(team, ann):
    """Returns the transactions that pgbench saw committed."""
    is_done, counts = threading.Event(), []

    def load():
        while not is_done.is_set():
            output = postgres(ann, "pgbench", "-n", "-c2", "-T4").stdout
            counts.extend(map(int, re.findall(r"actually processed: (\d+)", output)))

    with ThreadPoolExecutor() as pool:
        running = pool.submit(load)
        try:
            team.run("ann", "volume move postgres b --wait")
        finally:
            is_done.set()
        running.result()
    return sum(counts)


@needs("pgbench")
def test_postgres_moves_under_load_and_returns_from_a_backup(team):
    team.run("ann", "secret set ann/db", "secret")
    team.run(
        "ann",
        f"service run ann--db --script {ROOT}/docs/examples/shop/postgres.sh --volume postgres "
        "--port sql --node c "
        "--secret-file ann/db=password --stop-signal INT --stop-target main --drain 0 --wait "
        "--check 'pg_isready -h 127.0.0.1 -p $PORT'",
    )
    with team.client() as ann:
        assert postgres(ann, "pgbench", "-is3").returncode == 0
        ann.tasks.wait(ann.tasks.submit(["sh", "-c", "echo kept > ~/notes"], where={"node": "c"}).id)
        team.run("a", "node drain c")
        committed = move_under_load(team, ann)
        wait_until("the source is deleted", lambda: not team.volumes("c"), 60)
        assert "runs" not in [each.name for each in ann.files.ls("/.jobs/ann")]
        team.run("ann", "volume export --home c /home/ann/home.tar")
        with tarfile.open(fileobj=io.BytesIO(ann.files.cat("/home/ann/home.tar"))) as home:
            assert home.extractfile("./notes").read() == b"kept\n"
        assert "a home that exists only on c: 'ann'" in team.run("a", "node remove c --yes --force").stderr
        assert 100 < committed <= (rows := count_rows(ann)) <= committed + 2, (
            "each client may miss one response"
        )
        assert team.run("ann", "volume export postgres /home/bob/db.tar", check=False).returncode == 6
        assert "inconsistent" not in team.run("ann", "volume export postgres /home/ann/db.tar --stop").stderr
        failed = team.run("ann", "volume import postgres /home/ann/none --replace", check=False)
        assert failed.returncode == 4
        assert "/home/ann/none" in failed.stderr
        assert count_rows(ann) == rows
    team.run("a", "backup create backup")
    secret = team.home("a").config().secret_file
    team.close()
    place = " ".join(f"--{option} 127.0.0.1:{{port}}" for option in ("seeds", "listen", "advertise"))
    line = f"start {place} --secret-file {secret} --restore-from {team.folder}/backup"
    team.add("d", line)
    wait_until("the restore", lambda: "the restore is finished" in (team.folder / "d.log").read_text(), 120)
    team.log_in("d")
    # The original cluster's copy on this host still has the volume's path.
    team.run("ann", "volume import postgres /home/ann/db.tar --replace --node d --force")
    with team.client() as ann:
        assert count_rows(ann) == rows


def kill_during_move(team, ann, step, role, *, returns):
    [source] = [each.node for each in ann.volumes.list()]
    target = "b" if source == "c" else "c"
    victim = {"source": source, "target": target, "leader": ann.status().leader}[role]
    move = ann.volumes.move("data", target)
    wait_until(f"the step {step}", lambda: step not in ann.volumes.transfers()[-1].steps[1:], 120)
    team.kill(victim)
    if returns:
        team.start(victim)
        ann.volumes.wait(move, timeout_s=180)
    else:
        with suppress(Conflict):
            ann.volumes.wait(move, timeout_s=180)
        team.start(victim)
    node = source if ann.volumes.transfers()[-1].error else target
    wait_until("one volume remains", lambda: [each.node for each in ann.volumes.list()] == [node], 60)
    wait_until("the service runs", lambda: [each.node for each in healthy(ann)] == [node], 90)
    [folder] = team.volumes("b") + team.volumes("c")
    return folder / "data"


def test_killed_node_leaves_one_complete_volume(team):
    with tempfile.NamedTemporaryFile("r") as witness, team.client() as ann:
        os.fchmod(witness.fileno(), 0o666)
        ann.services.run(
            "ann--db",
            ["sh", "-c", WRITER.format(witness.name)],
            volumes=["data"],
            drain_s=0,
            where={"node": "c"},
        )
        ann.services.wait("ann--db")
        filler, written = hash((team.volumes("c")[0] / "data/filler").read_bytes()), set()
        for step, role, returns in (
            ("upload", "source", True), ("download", "target", True), ("stop", "leader", True),
            ("upload_rest", "source", True), ("download_rest", "target", True),
            ("upload_rest", "source", False), ("download_rest", "target", False),
            ("download_rest", "source", False),
        ):  # fmt: skip
            data = kill_during_move(team, ann, step, role, returns=returns)
            new = witness.read().split()
            assert new
            written.update(new)
            assert written <= set((data / "lines").read_text().split()), (step, role)
            assert hash((data / "filler").read_bytes()) == filler


def test_warnings_of_all_steps_reach_the_user(team):
    team.run("ann", "service run ann--db --volume data --node c --drain 0 --wait -- sleep 999")
    data = team.volumes("c")[0] / "data"
    os.mknod(data / "db.sock", stat.S_IFSOCK)
    (data / "tool").touch(0o4755)
    exported = team.run("ann", "volume export data /home/ann/db.tar").stderr
    assert "inconsistent" in exported, exported
    assert exported.count("db.sock") == 1, exported
    moved = team.run("ann", "volume move data b --wait").stderr
    assert "setuid" in moved, moved
    assert moved.count("db.sock") == 1, moved
