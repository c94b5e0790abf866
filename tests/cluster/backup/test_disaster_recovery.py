"""The disaster recovery page with the commands that it prints, and `raftos start --restore-from`."""

import json
import os
import re
import shlex
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from raftos.consensus.journal import records
from raftos.errors import RaftosError
from tests.cluster.harness.hosts import Hosts
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400)]
PAGE = Path(__file__).parents[3] / "docs" / "operations" / "disaster-recovery.md"
BACKUP, RECOVER, REJOIN_SEED, REJOIN, FSCK = re.findall(r"```sh\n +raftos (.*)\n", PAGE.read_text())


def stored_on(hosts, numbers, files):
    """The files whose contents are on the disks of these members. Small random files are stored verbatim."""
    disks = [each for number in numbers for each in (hosts.directory(number) / "data" / "files").rglob("*")]
    stored = b"".join(each.read_bytes() for each in disks if each.is_file())
    return {path for path, content in files.items() if content in stored}


@pytest.mark.parametrize("seeds", [True, False], ids=["seeds", "no seeds"])
def test_losing_three_of_five_keeps_every_file_that_has_a_replica(tmp_path, seeds):
    files = {f"/d{number}/file": os.urandom(200) for number in range(100)}
    with Hosts(tmp_path, 5) as hosts:

        def follow(command, number, stdin=""):
            places = {
                "/var/lib/raftos/member": hosts.directory(number),
                "/mnt": tmp_path,
                "URL": hosts.url(3),
            }
            for name, place in places.items():
                command = command.replace(name, str(place))
            return hosts.run(*shlex.split(command), through=3, stdin=stdin)

        for number in range(3):
            hosts.start(number)
        hosts.wait_for_voters(3)
        for number in (3, 4):
            hosts.start(number)
        hosts.wait_for_voters(5)
        with hosts.client() as client:
            for path, content in files.items():
                client.files.put(path, content)
            wait_until("a file is on 4 and not on 3", lambda: add_until_spread(client, hosts, files), 150)
        with hosts.client(3) as client:
            assert client.files.ls("/d99")
        hosts.kill(0, 1, 2)
        surviving = stored_on(hosts, (3, 4), files)
        assert surviving > stored_on(hosts, (3,), files)

        saved = follow(BACKUP, 3)
        assert saved.returncode == (surviving != files.keys()), saved.stderr
        hosts.run("backup", "get", tmp_path / "rescue", "/", tmp_path / "got", "--id", saved.stdout.strip())
        assert {path for path in files if (tmp_path / f"got{path}").exists()} == surviving
        hosts.kill(3, 4)
        config = hosts.directory(4) / "member.json"
        (cold := tmp_path / "cold").mkdir()
        config.write_text(json.dumps(json.loads(config.read_text()) | {"cold_dir": str(cold)}))
        assert follow(f"{RECOVER} --yes main", 3).returncode == 0
        if seeds:
            assert follow(REJOIN_SEED, 4).returncode == 0
            hosts.seeds.append(hosts.addresses[3])
        hosts.start(3, seeds=seeds)
        if not seeds:
            hosts.wait_for_voters(1, through=3)
            done = follow(REJOIN, 4)
            assert done.returncode == 0, done.stderr
        hosts.start(4, seeds=seeds)
        hosts.wait_for_voters(2, through=3)
        assert json.loads(config.read_text())["cold_dir"] == str(cold)
        with hosts.client(3) as client:
            unread = set(surviving)

            def all_are_read():
                for path in sorted(unread):
                    with suppress(RaftosError):
                        assert client.files.cat(path) == files[path]
                        unread.remove(path)
                return not unread

            wait_until("every surviving file is readable", all_are_read, 90)
        report = follow(FSCK, 3).stdout
        assert {path for path in files if path in report} >= files.keys() - surviving


def add_until_spread(client, hosts, files):
    """Small files that are written together share their replica nodes, so this adds one in each round."""
    path = f"/probe/{os.urandom(4).hex()}/file"
    files[path] = os.urandom(200)
    client.files.put(path, files[path])
    is_replicated = hosts.run("fs", "fsck").returncode == 0
    return is_replicated and stored_on(hosts, (4,), files) - stored_on(hosts, (3,), files)


def test_empty_seeds_restore_in_one_step_through_kills_and_only_once(tmp_path):
    target, content = tmp_path / "target", os.urandom(5_000_000)
    (key := tmp_path / "key").write_text("phrase")
    restore = ("--restore-from", target, "--restore-passphrase-file", key)
    with Hosts(tmp_path, 3) as hosts:
        for number in range(3):
            hosts.start(number)
        hosts.wait_for_voters(3)
        with hosts.client() as client:
            client.files.put("/file", content)
            client.kv.put("key", "saved")
            client.backup.create(target, passphrase="phrase")
        hosts.kill(0, 1, 2)
        for number in range(3):
            shutil.rmtree(hosts.directory(number))
            hosts.start(number, *restore)
        marker = hosts.directory(0) / "restore.json"
        for file in (hosts.directory(0) / "data" / "identity.json", hosts.directory(0) / "data" / "journal"):
            wait_until(f"{file.name} exists", file.exists, 60)
            hosts.kill(0)
            assert marker.exists()
            hosts.start(0, *restore)
        wait_until("the restore is finished", lambda: not marker.exists(), 120)
        with hosts.client(1) as client:
            assert client.files.cat("/file") == content
            assert client.kv.get("key").value == b"saved"
            assert {each.name: each.most for each in client.quota.list()}["tasks.scheduling"] == 1
            client.kv.put("key", "newer")
        assert not [log for log in tmp_path.glob("n*.log") if "ignoring --restore-from" in log.read_text()]
        hosts.kill(0, 1, 2)
        shutil.rmtree(hosts.directory(0))
        for number in range(3):
            hosts.start(number, *restore)
        hosts.wait_for_voters(3)
        with hosts.client() as client:
            assert client.kv.get("key").value == b"newer"
        for number in range(3):
            assert "ignoring --restore-from" in (tmp_path / f"n{number}.log").read_text()


def test_restore_that_cannot_send_the_contents_raises_an_alarm_until_it_can(tmp_path):
    target = tmp_path / "target"
    with Hosts(tmp_path, 1) as hosts:
        hosts.start(0)
        hosts.wait_for_voters(1)
        with hosts.client() as client:
            client.files.put("/file", os.urandom(100_000))
            client.backup.create(target)
        hosts.kill(0)
        shutil.rmtree(hosts.directory(0))
        hosts.start(0, "--restore-from", target)
        wait_until("the state is restored", (hosts.directory(0) / "restore.json").exists, 60)
        target.rename(tmp_path / "unmounted")
        hosts.wait_for_voters(1)
        with hosts.client() as client:

            def is_raised():
                return any("the restore is not finished" in str(each) for each in client.status().alarms)

            wait_until("the alarm is raised", is_raised, 20)
            (tmp_path / "unmounted").rename(target)
            wait_until("the alarm ends", lambda: not is_raised(), 90)
            assert len(client.files.cat("/file")) == 100_000


def test_majority_returns_once_an_unacknowledged_record_is_discarded(tmp_path):
    with Hosts(tmp_path, 3) as hosts:
        for number in range(3):
            hosts.start(number)
        hosts.wait_for_voters(3)
        with hosts.client() as client:
            client.kv.put("acknowledged", "1")
        hosts.kill(0, 1, 2)
        for number in (0, 1):
            segment = max((hosts.directory(number) / "data/journal").iterdir())
            head, payload, trailer = records.encode(records.ENTRY, 10**6, 1, bytes(512) + b"x" * 1_000)
            segment.write_bytes(segment.read_bytes().rstrip(b"\0") + head + payload[::-1] + trailer)
        config = hosts.directory(0) / "member.json"
        command = "recover", "--truncate-journal", "--config", config
        damaged = (segment := max((hosts.directory(0) / "data/journal").iterdir())).read_bytes()
        assert [hosts.run(*command, *more).returncode for more in ((), ("--yes", "wrong"))] == [2, 2]
        assert segment.read_bytes() == damaged
        confirmed = *command, "--yes", json.loads(config.read_text())["cluster"]
        assert [hosts.run(*confirmed).returncode for _ in range(2)] == [0, 4]
        for number in (2, 0):
            hosts.start(number)
        with hosts.client() as client:
            assert client.kv.get("acknowledged").value == b"1"
            hosts.start(1)  # With a majority, it repairs itself.
            hosts.wait_for_voters(3)


def test_wiped_seeds_wait_until_a_restore_is_allowed_and_the_status_follows_it(tmp_path):
    target = tmp_path / "target"

    def status(number=0):
        with hosts.client(number) as client:
            return client.status()

    with Hosts(tmp_path, 2) as hosts:
        hosts.start(0)
        hosts.start(1)
        hosts.wait_for_voters(2)
        with hosts.client() as client:
            client.files.put("/file", os.urandom(100_000))
            client.backup.create(target)
        original = status()
        assert original.cluster_id in (hosts.directory(1) / "member.json").read_text()
        assert original.restore == "none"
        assert original.rotation == "none"

        hosts.kill(0, 1)
        shutil.rmtree(hosts.directory(0))
        shutil.rmtree(hosts.directory(1))
        restore = ("--restore-from", target, "--paused")
        hosts.start(0, *restore)
        hosts.start(1, *restore, "--no-bootstrap")
        wait_until("n0 waits", lambda: "n1 has --no-bootstrap" in (tmp_path / "n0.log").read_text(), 60)
        assert not (hosts.directory(0) / "member.json").exists()

        hosts.kill(1)
        hosts.start(1, *restore)
        wait_until("the state is restored", (hosts.directory(0) / "member.json").exists, 60)
        unmounted = target.rename(tmp_path / "unmounted")
        target.touch()
        hosts.wait_for_voters(2)
        wait_until("n1 reports the restore", lambda: status(1).restore == "running", 60)
        target.unlink()
        unmounted.rename(target)
        wait_until("the contents are restored", lambda: status(1).restore == "paused", 120)
        assert status().cluster_id != original.cluster_id
        hosts.kill(0)
        assert status(1).restore is None
