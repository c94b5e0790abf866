"""MariaDB stores the absolute path of its binary log, so it starts only if its volume keeps that path."""

import os
import shlex
import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from tests.cluster.harness import team_hosts
from tests.cluster.harness.agents import needs_root
from tests.cluster.harness.gateway import needs
from tests.cluster.harness.team_hosts import TeamHosts
from tests.cluster.services.instances import healthy
from tests.compat.releases import build
from tests.deploy.containers import SETTINGS, STORE
from tests.deploy.tools import output, program
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600), needs_root]
MARIADB = """
V=$RAFTOS_VOLUME_DB; mkdir -p $V/d/shop
exec /usr/sbin/mariadbd --no-defaults --datadir=$V/d --log-bin=$V/binlog --socket=$V/s --port=$PORT \
    --bind-address=127.0.0.1 --skip-grant-tables --innodb-log-file-size=4M
"""
RUN = "service run ann--db --volume db --node a --drain 0 --wait"
OLD_SET_UP = "raftos policy default personal\nraftos secret scope named\nraftos user put ann --role user"


@pytest.fixture
def team(tmp_path):
    with closing(TeamHosts(tmp_path)) as hosts:
        yield hosts


def sql(ann, statement):
    found = []
    wait_until("MariaDB is healthy", lambda: found.extend(healthy(ann)) or found, 90)
    return output("mariadb", "--no-defaults", "-h127.0.0.1", f"-P{found[0].port}", "-Ne", statement, "shop")


@needs("mariadbd")
@pytest.mark.parametrize("release", [None, "719f4e1"])
def test_mariadb_moves_there_and_back_and_is_restored(team, tmp_path, monkeypatch, release):
    with monkeypatch.context() as patch:
        if release:
            patch.setattr(team_hosts, "RAFTOS", build(release, tmp_path / "release").bin / "raftos")
            patch.setattr(team_hosts, "LEVEL", 6)
            patch.setattr(team_hosts, "SET_UP", OLD_SET_UP)
            patch.chdir(tmp_path)
        team.set_up("a", "b", "c")
        team.run("ann", f"{RUN} --port sql -- sh -c {shlex.quote(MARIADB)}")
    with team.client() as ann:
        path = sql(ann, "CREATE TABLE t (n INT); INSERT t VALUES (1); SELECT @@log_bin_basename").strip()
        if release:  # New InnoDB files survive a kill only after their first shutdown.
            ann.services.wait("ann--db", version=ann.services.restart("ann--db").version)
            for name in "bca":
                team.kill(name)
            with ThreadPoolExecutor() as pool:  # None serves before a second has started.
                list(pool.map(team.start, "bca"))
        team.wait_for_nodes()
        for node in "ba":
            assert "path" not in team.run("ann", f"volume move db {node} --wait").stderr
            sql(ann, "INSERT t VALUES (1); FLUSH LOGS")
        team.run("a", "node drain a")
        team.run("ann", "volume export db /home/ann/db.tar --stop")
        sql(ann, "DROP TABLE t")
        team.run("ann", "volume import db /home/ann/db.tar --replace")
        assert sql(ann, "SELECT sum(n), @@log_bin_basename FROM t").split() == ["3", path]
        assert "CREATE TABLE t" in sql(ann, "SHOW BINLOG EVENTS")
        wait_until("one copy remains", lambda: len(team.volumes("a") + team.volumes("b")) == 1, 60)


def test_container_keeps_its_path(team, monkeypatch):
    script = (
        "cd /data; [ -L log ] || /busybox ln -s /data/starts log; printf x >>log; exec /busybox sleep 999"
    )

    def wait_for_starts(node, count):
        def starts():
            return [each.read_text() for copy in team.volumes(node) for each in copy.glob("data/starts")]

        wait_until(f"start {count}", lambda: starts() == ["x" * count], 90)

    with tempfile.TemporaryDirectory() as name:  # podman limits the length of its paths.
        for variable, text in (("CONF", SETTINGS), ("STORAGE_CONF", STORE.replace("overlay", "vfs"))):
            Path(name, variable).write_text(text.format(name))
            monkeypatch.setenv(f"CONTAINERS_{variable}", f"{name}/{variable}")
        podman = partial(output, program("podman", "podman"), environment=dict(os.environ))
        shutil.copy(program("busybox", "busybox-static"), name)
        output("tar", "-C", name, "-cf", f"{name}/image.tar", "busybox")
        podman("import", f"{name}/image.tar", "localhost/db:test")
        team.variables["RAFTOS_CONTAINERS"] = "true"
        try:
            team.set_up("a", "b")
            run = RUN.replace("--volume db", "--volume db:/data --image localhost/db:test --stop-timeout 1s")
            team.run("a", f"{run} -- /busybox sh -c {shlex.quote(script)}")
            team.run("a", "volume export db /db.tar")
            for count, node in enumerate("ba", 2):
                assert "path" not in team.run("a", f"volume move db {node} --wait").stderr
                wait_for_starts(node, count)
            team.run("a", "volume import db /db.tar --replace")
            wait_for_starts("a", 2)
        finally:
            team.close()
            podman("rm", "--all", "--force", "--time=0")


def test_move_is_encrypted_and_loses_the_path_only_if_forced(team):
    team.set_up("a", "b")
    script = "cd $RAFTOS_VOLUME_DB; [ -e confidential ] || ln -s $PWD self; touch confidential; "
    script += "ls self/ && sleep 999"
    team.run("ann", f"{RUN} -- sh -c {shlex.quote(script)}")
    with team.client() as ann:
        move = ann.volumes.move("db", "b")
        wait_until("the upload", lambda: "upload" not in ann.volumes.transfers()[-1].steps, 60)
        assert b"confidential" not in ann.files.cat(f"{move.path}/0")
        ann.volumes.wait(move, timeout_s=120)
    team.run("ann", "volume move db a --wait")
    team.volumes("a")[0].parent.chmod(0o700)
    team.run("ann", "volume export db /home/ann/db.tar")
    with team.client() as ann:
        instances = [each.id for each in healthy(ann)]
        assert instances
        for line in ("volume move db b --wait", "volume import db /home/ann/db.tar --replace --node b"):
            rejected = team.run("ann", line, check=False)
            assert rejected.returncode == 4, rejected.stderr
            assert "cannot keep its path" in rejected.stderr
            assert "--force" in rejected.stderr
            assert [each.id for each in healthy(ann)] == instances
    failed = team.run("ann", "volume move db b --wait --force", check=False)
    assert failed.returncode == 1, failed.stderr
    assert (
        failed.stderr.index("cannot keep its path")
        < failed.stderr.index("Moved")
        < failed.stderr.index("self/")
    )


def test_new_volume_beside_a_namesake_warns_and_can_take_it_over(team):
    team.set_up("a")
    line = f"{RUN} -- sh -c 'printf x >>$RAFTOS_VOLUME_DB/starts; exec sleep 999'"
    assert "empty volume" not in team.run("ann", line).stderr
    [first] = team.volumes("a")
    team.run("ann", "service rm ann--db --wait")
    warning = team.run("a", line).stderr
    assert "empty volume" not in team.run("a", "service update ann--db --env A=1").stderr
    team.run("a", "service rm ann--db --wait")
    team.run("a", f"volume rm {warning.split('empty volume ')[1].split(',')[0]} --yes")
    (team.folder / "db.toml").write_text('[service.db]\ncommand = ["sleep", "999"]\nvolume = ["db"]\n')
    warning = team.run("a", "apply -f db.toml").stderr
    team.run("a", "service rm db --wait")
    team.run("a", f"volume rm {warning.split('empty volume ')[1].split(',')[0]} --yes")
    team.run("a", warning.split("`")[1].removeprefix("raftos "))
    assert "empty volume" not in team.run("a", line).stderr
    assert (first / "data/starts").read_text() == "xx"
