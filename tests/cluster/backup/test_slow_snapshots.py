"""Work that takes several times every deadline succeeds, and work that hangs is given up."""

import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from tests.cluster.harness.disks import mounted, resize
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(300)


class Slowed:
    """A local cluster whose members and commands load `slowed.py`."""

    def __init__(self, folder):
        self.folder = folder
        self.data = folder / "home/dev/data/n1/data"
        self.deadline_s = 1.5
        self.environment = {name: value for name, value in os.environ.items() if "RAFTOS_" not in name}
        self.environment |= {"RAFTOS_HOME": str(folder / "home"), "RAFTOS_SCAN_INTERVAL_MS": "0"}
        shutil.copy(Path(__file__).with_name("slowed.py"), folder / "sitecustomize.py")

    def run(self, command, code=0, *, slowed=True):
        hook = {"PYTHONPATH": str(self.folder), "SLOWED_DEADLINE_S": str(self.deadline_s)} if slowed else {}
        done = subprocess.run(
            [Path(sys.executable).with_name("raftos"), *command.split()],
            env=self.environment | hook,
            cwd=self.folder,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == code, done.stderr
        return done

    def start(self, nodes=1, *, slowed=True):
        self.run(f"dev start --nodes {nodes} --detach --timeout 60s", slowed=slowed)
        self.run("kv put key value", slowed=False)

    def status(self):
        return json.loads(self.run("dev status -o json", slowed=False).stdout)

    def leftovers(self):
        return [path for name in ("copy.sqlite3*", "*.part*", "verify") for path in self.folder.rglob(name)]


@pytest.fixture
def local(tmp_path):
    yield (cluster := Slowed(tmp_path))
    cluster.run("dev stop", slowed=False)
    assert not [log for log in tmp_path.glob("home/dev/data/*/*.log") if "Traceback" in log.read_text()]


@pytest.mark.nightly
@pytest.mark.parametrize("command", ["snapshot save saved", "backup create saved", "node compact"])
def test_command_waits_for_one_slow_snapshot(local, command):
    local.start()
    assert "checking and copying the state" in local.run(command).stderr
    assert len(list(local.data.glob("snapshots/*"))) == 1
    assert not local.leftovers()


@pytest.mark.nightly
def test_restore_join_and_start_wait_for_a_slow_extraction(local):
    local.deadline_s = 4
    local.start(slowed=False)
    local.run("backup create saved", slowed=False)
    local.run("dev stop --purge", slowed=False)
    local.run("backup verify saved")
    assert "n1 is reading data" in local.run("backup restore saved --nodes 1 --detach").stderr
    assert "has joined the cluster and caught up" in local.run("dev add").stderr
    endpoint = local.status()["nodes"][0]["endpoint"]
    local.run("dev kill 1", slowed=False)
    shutil.rmtree(local.data / "state")
    with ThreadPoolExecutor() as threads:
        restart = threads.submit(local.run, "dev restart 1")
        wait_until("n1 extracts its snapshot", (local.data / "state/incoming.sqlite3").exists)
        with urlopen(f"{endpoint}/livez") as response:  # noqa: S310
            assert json.load(response) == {"alive": True, "starting": True}
        with pytest.raises(HTTPError, match="503") as unready:
            urlopen(f"{endpoint}/readyz")  # noqa: S310
        unready.value.close()
        restart.result()
    assert local.run("kv get key", slowed=False).stdout == "value\n"


@pytest.mark.nightly
@pytest.mark.root
def test_join_onto_a_full_disk_is_reported_and_continues_once_it_has_room(local):
    local.deadline_s = 8  # Longer than the pause between two downloads.
    local.start(slowed=False)
    (local.folder / "value").write_bytes(os.urandom(1_000_000))
    for number in range(8):
        local.run(f"kv put {number} --file value", slowed=False)
    local.run("snapshot save saved", slowed=False)
    local.run("dev stop --purge", slowed=False)
    local.run("snapshot restore saved --nodes 1 --detach", slowed=False)
    disk = local.folder / "home/dev/data/n2/data"
    with mounted(disk, "size=7m"):
        assert "has not caught up" in local.run("dev add").stderr
        status = local.run("status", slowed=False)
        assert "cannot receive the snapshot" in status.stdout + status.stderr
        resize(disk, "1g")
        wait_until("n2 gets its vote", lambda: "follower" in local.run("status", slowed=False).stdout, 90)
        local.run("dev kill 2", slowed=False)


@pytest.mark.nightly
def test_scan_replaces_a_damaged_snapshot(local):
    local.start(slowed=False)
    local.run("snapshot save saved", slowed=False)
    local.run("dev stop", slowed=False)
    [damaged] = local.data.glob("snapshots/*")
    damaged.write_bytes(damaged.read_bytes()[:-8] + bytes(8))
    local.environment["RAFTOS_SCAN_INTERVAL_MS"] = "2000"
    local.start()
    wait_until("the snapshot is replaced", lambda: not damaged.exists(), 60)
    local.run(f"snapshot inspect {max(local.data.glob('snapshots/*.snapshot'))}", slowed=False)


@pytest.mark.nightly
@pytest.mark.parametrize("command", ["backup create saved", "node compact n1"])
def test_hung_member_is_given_up(local, command):
    local.start()
    os.mkfifo(local.folder / "hang")
    error = local.run(command, 5).stderr
    assert "has made no progress" in error
    assert "quorum" not in error
    local.run("dev kill 1", slowed=False)
    local.run("dev restart 1", slowed=False)
    assert not local.leftovers()
    assert local.run("kv get key", slowed=False).stdout == "value\n"


@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_save_continues_on_another_member_when_the_leader_fails(local, fault):
    local.deadline_s = 2
    local.start(3)
    local.run("leader transfer n1", slowed=False)
    endpoints = [each["endpoint"] for each in local.status()["nodes"]]
    with ThreadPoolExecutor() as threads:
        save = threads.submit(
            local.run, f"snapshot save saved -o json --endpoint {' --endpoint '.join(endpoints)}"
        )
        wait_until("n1 copies its state", (local.data / "state/copy.sqlite3").exists)
        local.run(f"dev {fault} 1", slowed=False)
        assert json.loads(save.result().stdout)["endpoint"] in endpoints[1:]
    local.run("dev restart 1" if fault == "kill" else "dev resume 1", slowed=False)
    wait_until("no file is left", lambda: not local.leftovers())
