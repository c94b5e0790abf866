"""The commands of the chart's backup job, against a real member."""

import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftos import Client
from tests.cluster.backup.places import other_home
from tests.cluster.harness.daemons import running_cluster
from tests.deploy.manifests import chart, container, named, parsed
from tests.deploy.tools import HERE
from tests.unit.backup.stored_backups import flip, place_of

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]
ENABLED = "backup.enabled=true,backup.existingClaim=claim"
HOUR_MS = 3_600_000
ROUNDS = 10


def commands(*values):
    job = named(parsed(chart(ENABLED, *values)), "CronJob", "raftos-backup")
    pod = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    return [*pod["initContainers"], *pod["containers"]]


def run_container(cluster, spec, mount):
    """Run a container's command on this host, where `mount` stands in for the claim."""
    program = [sys.executable, *spec["command"][3:]] if "command" in spec else [HERE / "raftos"]
    variables = {each["name"]: each["value"] for each in spec["env"] if each["name"].startswith("BACKUP_")}
    variables |= {
        "PATH": f"{HERE}{os.pathsep}{os.environ['PATH']}",
        "RAFTOS_HOME": str(cluster.directory / "home"),
        "RAFTOS_ENDPOINTS": cluster.members[0].endpoint,
    }
    arguments = [word.replace("/mnt/backup", str(mount)) for word in spec["args"]]
    return subprocess.run((*program, *arguments), env=os.environ | variables, check=False).returncode


@pytest.fixture
def member(tmp_path):
    with running_cluster(tmp_path / "cluster", 1) as cluster:
        cluster.start()
        yield cluster


def test_changed_target_is_started_and_a_vanished_one_fails(member, tmp_path, capfd):
    def create(*values):
        return run_container(member, commands(*values)[0], tmp_path)

    target = tmp_path / "raftos"
    assert member.cli("backup", "create", str(tmp_path / "manual")).exit_code == 0
    assert create() == 0
    shutil.rmtree(target)
    assert create() == 3
    assert not target.exists()
    assert create("backup.existingClaim=other,backup.requireExisting=true") == 0
    shutil.rmtree(target)
    capfd.readouterr()
    assert create("backup.existingClaim=other") == 3
    _raftos, *remedy = capfd.readouterr().err.split("`")[-2].split()
    assert member.cli(*remedy).exit_code == 0
    assert create("backup.existingClaim=other") == 0


def test_maximum_age_follows_the_schedule_unless_an_operator_sets_it(member, tmp_path):
    def hours_after(setting):
        jobs = [container(each) for each in parsed(chart(ENABLED, setting)) if each["kind"] == "Job"]
        (job,) = (each for each in jobs if each["args"][0] == "maxage")
        assert run_container(member, job, tmp_path) == 0
        return (client.backup.status().max_age_ms or 0) / HOUR_MS

    with member.client() as client:
        assert hours_after("backup.schedule=@daily") == 36
        assert hours_after("backup.schedule=@weekly") == 252
        client.backup.set_max_age("5h")
        assert hours_after("backup.schedule=@daily") == 5
        assert hours_after("backup.maxAge=7h") == 7
        assert hours_after("backup.schedule=@daily") == 36
        assert hours_after("backup.maxAge=0") == 0


def test_flipped_bit_is_reported_and_the_next_backup_restores_whole(tmp_path, monkeypatch):
    target = tmp_path / "raftos"
    content = os.urandom(50_000)
    strict = commands("backup.keepDaily=7,backup.keepWeekly=5,backup.keepMonthly=12")
    assert strict[1]["args"][-3:] == ["--keep-daily=7", "--keep-weekly=5", "--keep-monthly=12"]

    def exit_codes(job):
        return [run_container(cluster, spec, tmp_path) for spec in job]

    def metrics():
        return cluster.request(cluster.members[0], "/metrics").body.decode()

    with running_cluster(tmp_path / "cluster", 1) as cluster:
        cluster.start()
        with cluster.client() as client:
            client.files.put("/file", content)
        assert exit_codes(commands()) == [0, 0]
        flip(*place_of(target, content))
        assert exit_codes(commands()) == [0, 1]
        assert "a backup target is damaged" in cluster.cli("doctor").output
        assert 'warning="BACKUP_DAMAGED"} 1' in metrics()
        assert "complete" not in cluster.cli("backup", "ls", str(target)).stdout
        assert cluster.cli("status", "--check").exit_code == 0

        assert exit_codes(strict) == [0, 0]
        assert "a backup target was damaged" in cluster.cli("doctor").output
        assert "BACKUP_DAMAGED" not in metrics()
        assert "raftos_backup_last_damage_timestamp_seconds 1" in metrics()
        with cluster.client() as client:
            assert len(client.backup.verify(target).restorable) == 3
            of_cluster = f"--of-cluster={client.backup.list(target)[0].cluster_id[:8]}"
        with other_home(cluster, tmp_path / "new", monkeypatch) as run:
            done = run("backup", "restore", target, of_cluster, "--nodes", "1", "--paused", "--detach")
            assert done.returncode == 0, done.stderr
            with Client() as restored:
                assert restored.files.cat("/file") == content


def run_schedule(cluster, job, mount):
    """Run a backup's pod, which stops at its first failed container, and return its exit code."""
    for spec in job:
        if code := run_container(cluster, spec, mount):
            return code
    return 0


@pytest.mark.timeout(600)
def test_two_schedules_with_one_target_lose_no_backup(member, tmp_path, capfd):
    """Staging has a copy of production's values, but keeps only one backup."""
    target = tmp_path / "raftos"
    keeping_all = commands("backup.keep=100")
    copied = commands("backup.keep=1")
    with (
        running_cluster(tmp_path / "staging", 1) as staging,
        member.client() as production,
        ThreadPoolExecutor() as threads,
    ):
        staging.start()

        def run_round(number, staging_job):
            production.files.put("/round", f"production {number}".encode())
            with staging.client() as client:
                client.files.put("/round", f"staging {number}".encode())
            other = threads.submit(run_schedule, staging, staging_job, tmp_path)
            return [run_schedule(member, keeping_all, tmp_path), other.result()]

        for _ in range(2):
            assert run_schedule(member, keeping_all, tmp_path) == 0
        assert run_round("refused", copied) == [0, 4]
        assert "backup.sharedTarget" in capfd.readouterr().err
        assert run_container(staging, copied[1], tmp_path) == 4

        declared = commands("backup.keep=1,backup.sharedTarget=true")
        assert run_schedule(staging, declared, tmp_path) == 0
        for number in range(ROUNDS):
            assert run_round(number, copied) == [0, 0]

        backups = production.backup.list(target)
        assert production.backup.verify(target).restorable == [each.id for each in backups]
        contents = []
        for each in backups[2:]:
            production.backup.get(target, "/round", tmp_path / each.id, each.id)
            contents.append((tmp_path / each.id).read_text())
    expected = [f"production {number}" for number in ("refused", *range(ROUNDS))]
    assert sorted(contents) == sorted([*expected, f"staging {ROUNDS - 1}"])
