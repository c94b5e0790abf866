"""Members that were started with seeds repair themselves, without a command and without a process manager."""

import getpass
import json
import os
import shutil
import signal
import stat
import subprocess
import time
from contextlib import suppress

import psutil
import pytest

from raftos.agent.teardown import stop_tasks
from raftos.errors import RaftosError
from raftos_cli.dev import faults
from tests.cluster.harness.hosts import Hosts
from tests.unit.damaging import overwrite
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400)]

CONTENT = os.urandom(3 << 20)


def fill(hosts, count=3, **variables):
    hosts.environment |= {
        "RAFTOS_SNAPSHOT_LOG_BYTES": str(1 << 20),
        "RAFTOS_SCAN_INTERVAL_MS": "2000",
        **variables,
    }
    for number in range(count):
        hosts.start(number)
    hosts.wait_for_voters(count)
    with hosts.client() as client:
        client.kv.put("limit", "1000")
        client.files.put("/file", CONTENT)
    wait_healthy(hosts)


@pytest.fixture
def hosts(tmp_path):
    with Hosts(tmp_path, 6) as made:
        yield made
    for log in sorted(tmp_path.glob("*.log")):
        print(log.name, *log.read_text().splitlines()[-25:], sep="\n")


def data_of(hosts, number):
    return hosts.directory(number) / "data"


def id_of(hosts, number):
    return json.loads((hosts.directory(number) / "member.json").read_bytes())["member_id"]


def repairs_of(hosts, number):
    return json.loads((hosts.directory(number) / "member.repairs").read_bytes())["repairs"]


def kept(hosts, number):
    return sorted(hosts.directory(number).glob("data/damaged/*"))


def last_words(hosts, number):
    assert hosts.processes[number].wait(90) == 1
    hosts.kill(number)
    return (hosts.folder / f"n{number}.log").read_text().splitlines()[-1]


def wait_healthy(hosts):
    def is_healthy(number):
        assert hosts.processes[number].poll() is None
        with suppress(RaftosError), hosts.client(number) as client:
            status = client.status()
            return (
                {(each.name, each.state) for each in status.nodes if each.role in {"leader", "follower"}}
                == {(f"n{each}", "alive") for each in hosts.processes}
                and len({each.state_hash for each in status.nodes}) == 1
                and "CORRUPT" not in {each.alarm for each in status.alarms}
                and client.kv.get("limit").value == b"1000"
                and client.files.cat("/file") == CONTENT
            )
        return False

    wait_until("all members are healthy and equal", lambda: all(map(is_healthy, hosts.processes)), 90)


def change_value(data, value=9000):
    faults.change_state(data, f"UPDATE kv SET value = CAST('{value}' AS BLOB) WHERE key = 'limit'")  # noqa: S608


def break_members_table(data):
    overwrite(next(data.glob("state/state*.sqlite3")), "members")


def shorten_journal(data):
    segment = max(data.glob("journal/*"))
    os.truncate(segment, len(segment.read_bytes().rstrip(b"\0")) // 2)


def stop(hosts, number):
    hosts.processes[number].terminate()
    assert hosts.processes[number].wait(30) == 0
    hosts.kill(number)


def test_each_kind_of_damage_is_repaired(hosts):
    fill(hosts)
    rebuilt = [faults.zero_first_page, change_value, break_members_table]
    rejoined = [faults.flip_journal_bit, faults.delete_journal, shorten_journal, shutil.rmtree]
    for turn, damage in enumerate([*rebuilt, *rejoined]):
        number = turn % 3
        old_id, before = id_of(hosts, number), kept(hosts, number)
        stop(hosts, number)
        (volume := data_of(hosts, number) / "agent/volumes/db").mkdir(parents=True, exist_ok=True)
        damage(data_of(hosts, number))
        hosts.start(number)
        wait_healthy(hosts)
        assert (id_of(hosts, number) != old_id) == (damage in rejoined), damage
        [new] = {*kept(hosts, number)} - {*before}
        assert damage is shutil.rmtree or (volume.exists() and (new / "state").exists())


def test_lost_configuration_is_restored(hosts):
    fill(hosts)
    old_id = id_of(hosts, 1)
    for seeds in (True, False):
        hosts.kill(1)
        (hosts.directory(1) / "member.json").unlink()
        hosts.start(1, seeds=seeds)
        wait_healthy(hosts)
        assert id_of(hosts, 1) == old_id


def test_running_members_find_damage_in_their_journals(hosts):
    fill(hosts)
    for number, damage in enumerate(
        [faults.flip_journal_bit, faults.delete_journal, faults.flip_journal_bit]
    ):
        old_id = id_of(hosts, number)
        damage(data_of(hosts, number))
        wait_until("it rejoins", lambda number=number, old_id=old_id: id_of(hosts, number) != old_id, 60)
        wait_healthy(hosts)


def test_changed_value_reaches_no_backup_and_no_new_member(hosts):
    fill(hosts, RAFTOS_SCAN_INTERVAL_MS="0")
    with hosts.client() as client:
        for _ in range(40):
            client.kv.put("filler", os.urandom(500_000))
    for number in range(3):
        with hosts.client(number) as client:
            client.snapshot.save(hosts.folder / "saved")
    stop(hosts, 0)
    change_value(data_of(hosts, 0))
    del hosts.environment["RAFTOS_SNAPSHOT_LOG_BYTES"]  # A snapshot that is due would find the damage first.
    hosts.start(0)
    hosts.wait_for_voters(3)
    hosts.kill(2)
    shutil.rmtree(hosts.directory(2))
    with hosts.client() as client:
        client.leader.transfer("n0")
        assert client.kv.get("limit").value == b"9000"
        with suppress(RaftosError):
            assert client.snapshot.save(hosts.folder / "saved").endpoint == hosts.url(1)
    hosts.start(2)
    wait_healthy(hosts)
    assert [len(repairs_of(hosts, number)) for number in range(3)] == [1, 0, 0]


def test_two_suspects_rebuild_themselves(hosts):
    fill(hosts)
    for number in (1, 2):
        stop(hosts, number)
        change_value(data_of(hosts, number), number)
    for number in (1, 2):
        hosts.start(number)
    wait_healthy(hosts)
    assert [[each["new_id"] for each in repairs_of(hosts, number)] for number in range(3)] == [
        [],
        [None],
        [None],
    ]


def test_repair_needs_the_setting_and_a_majority(hosts):
    fill(hosts)
    hosts.kill(1, 2)
    faults.flip_journal_bit(data_of(hosts, 1))
    hosts.start(1)
    assert "not repaired automatically" in last_words(hosts, 1)
    hosts.environment["RAFTOS_AUTO_REPAIR"] = "false"
    hosts.start(2)
    hosts.start(1)
    assert "`auto_repair` is off" in last_words(hosts, 1)
    assert not kept(hosts, 1)
    del hosts.environment["RAFTOS_AUTO_REPAIR"]
    hosts.start(1)
    wait_healthy(hosts)


def test_killed_repairs_are_finished_and_the_fourth_names_the_disk(hosts):
    fill(hosts)
    for moment in (
        lambda: len(repairs_of(hosts, 1)) == 1,
        lambda: len(kept(hosts, 1)) == 2,
        lambda: len(repairs_of(hosts, 1)) == 3 and id_of(hosts, 1) == repairs_of(hosts, 1)[-1]["new_id"],
    ):
        hosts.kill(1)
        faults.flip_journal_bit(data_of(hosts, 1))
        hosts.start(1)
        while not moment():
            assert hosts.processes[1].poll() is None
            time.sleep(0.0005)
        hosts.kill(1)
        hosts.start(1)
        wait_healthy(hosts)
    hosts.kill(1)
    faults.flip_journal_bit(data_of(hosts, 1))
    hosts.start(1)
    assert "replace the disk" in last_words(hosts, 1)


@pytest.mark.root
def test_mounted_data_directory_is_repaired_but_not_an_unmounted_one(hosts):
    data, disk = data_of(hosts, 1), hosts.folder / "disk"
    data.mkdir(parents=True)
    disk.mkdir()
    subprocess.run(["mount", "--bind", disk, data], check=True)
    try:
        fill(hosts)
        old_id = id_of(hosts, 1)
        hosts.kill(1)
        subprocess.run(["umount", data], check=True)
        hosts.start(1)
        assert f"{data}, which may be unmounted" in last_words(hosts, 1)
        subprocess.run(["mount", "--bind", disk, data], check=True)
        hosts.start(1)
        wait_healthy(hosts)
        assert id_of(hosts, 1) == old_id
        hosts.kill(1)
        (data / "notes").write_text("the operator's")
        (data / "agent").mkdir(exist_ok=True)
        os.mknod(data / "agent/guard.socket", stat.S_IFSOCK)
        faults.flip_journal_bit(data)
        hosts.start(1)
        wait_healthy(hosts)
        assert (data / "notes").exists()
        hosts.kill(1)  # It would log errors once its directory is unmounted.
    finally:
        subprocess.run(["umount", "--lazy", data], check=False)


def test_all_hosts_are_replaced_under_new_names(hosts):
    fill(hosts, RAFTOS_REMOVE_DEAD_VOTERS="true")
    for old in range(3):
        hosts.kill(old)
        hosts.seeds = hosts.addresses[old + 1 : old + 4]
        hosts.start(old + 3)
        wait_healthy(hosts)
        with hosts.client(old + 3) as client:
            wait_until("the files are replicated", lambda: not client.status().alarms, 60)
    hosts.kill(3)
    faults.flip_journal_bit(data_of(hosts, 3))  # None of the members that it joined with is left.
    hosts.start(3)
    wait_healthy(hosts)


def test_replaced_voter_is_reported_and_rejoins_with_the_only_copies(hosts):
    def warnings():
        return {(each.alarm, each.node) for each in client.status().warnings}

    fill(hosts, RAFTOS_REMOVE_DEAD_VOTERS="true")
    assert hosts.run("fs", "mkdir", "/one").returncode == 0
    assert hosts.run("fs", "set", "/one", "--copies", "1").returncode == 0
    files = {f"/one/{number}": os.urandom(100_000) for number in range(30)}
    with hosts.client(1) as client:
        for path, content in files.items():
            client.files.put(path, content)
        hosts.kill(0)
        hosts.start(3)
        wait_until("it is reported", lambda: warnings() == {("REPLACED", "n0")}, 90)
        hosts.start(0)
        assert hosts.processes[0].wait(60) == 7
        assert "--rejoin" in (hosts.folder / "n0.log").read_text().splitlines()[-1]
        hosts.kill(0)
        assert hosts.run("start", "--rejoin", "--offline", "--data-dir", hosts.directory(0)).returncode == 0
        hosts.start(0)
        wait_healthy(hosts)
        assert {path: client.files.cat(path) for path in files} == files
        faults.delete_journal(data_of(hosts, 2))
        wait_until("the repair is reported", lambda: warnings() == {("REPAIRED", "n2")}, 90)
        wait_until("doctor notes it", lambda: "REPAIRED n2" in hosts.run("doctor").stdout, 60)


def test_host_is_replaced_under_its_name_at_a_new_address(hosts):
    fill(hosts, RAFTOS_REMOVE_DEAD_VOTERS="true")
    hosts.kill(2)
    shutil.rmtree(hosts.directory(2))
    hosts.addresses[2] = hosts.addresses[5]
    hosts.start(2)
    wait_healthy(hosts)


def test_outage_during_a_rejoin_removes_no_voter(hosts):
    fill(hosts, 5, RAFTOS_REMOVE_DEAD_VOTERS="true", RAFTOS_DOWN_AFTER_MS="2000")
    hosts.processes[1].send_signal(signal.SIGSTOP)
    hosts.kill(2)
    old_id = id_of(hosts, 2)
    faults.flip_journal_bit(data_of(hosts, 2))
    hosts.start(2)
    wait_until("it rejoins", lambda: id_of(hosts, 2) != old_id, 60)
    time.sleep(15)
    hosts.processes[1].send_signal(signal.SIGCONT)
    wait_healthy(hosts)


def test_replacement_spares_a_voter_that_is_only_rebooting(hosts):
    fill(hosts, 5, RAFTOS_REMOVE_DEAD_VOTERS="true", RAFTOS_DOWN_AFTER_MS="2000")
    hosts.kill(1, 4)
    hosts.start(5)
    time.sleep(15)
    hosts.start(1)
    wait_healthy(hosts)


def test_damage_is_noticed_between_scans(hosts):
    fill(hosts, RAFTOS_SCAN_INTERVAL_MS="0")
    stop(hosts, 1)
    overwrite(next(data_of(hosts, 1).glob("state/state*.sqlite3")), "chat_markers")
    hosts.start(1)
    wait_healthy(hosts)
    with hosts.client() as client:
        client.snapshot.save(hosts.folder / "saved")
    wait_until("hashing for a peer finds the broken page", lambda: kept(hosts, 1), 20)
    wait_healthy(hosts)
    faults.delete_journal(data_of(hosts, 2))
    wait_until("the deleted journal is noticed", lambda: kept(hosts, 2), 20)
    wait_healthy(hosts)


def test_task_survives_a_restart_through_members_that_joined_later(hosts):
    hosts.seeds = hosts.addresses[:1]  # The first member's configuration names no peer.
    fill(hosts, RAFTOS_TASKS="true", RAFTOS_TASK_USER=getpass.getuser(), RAFTOS_TASK_UID_BASE="0")
    try:
        with hosts.client(1) as client:
            client.leader.transfer("n1")
            client.tasks.submit(["sh", "-c", f"echo $$ > {hosts.folder}/pid; sleep 60"], where={"node": "n0"})
            wait_until("it runs", (hosts.folder / "pid").exists)
            time.sleep(4)  # The lease renewer starts.
            hosts.kill(0)
            time.sleep(7)
            os.kill(int((hosts.folder / "pid").read_text()), 0)
    finally:
        hosts.kill(*hosts.processes)
        for number in range(3):
            stop_tasks(data_of(hosts, number))


def test_rejoined_node_runs_its_tasks_again_without_waiting_for_their_leases(hosts):
    fill(hosts, RAFTOS_TASKS="true", RAFTOS_TASK_USER=getpass.getuser(), RAFTOS_TASK_UID_BASE="0")
    pids = hosts.folder / "pids"
    try:
        with hosts.client(1) as client:
            script = f"echo $$ >> {pids}; sleep 300"
            client.tasks.submit(["sh", "-c", script], where={"node": "n0"}, lost_after_s=3600, retries=9)
            wait_until("it runs", pids.exists)
            faults.delete_journal(data_of(hosts, 0))
            wait_until("it runs again", lambda: len(pids.read_text().split()) == 2, 60)
            assert [psutil.pid_exists(int(each)) for each in pids.read_text().split()] == [False, True]
            wait_healthy(hosts)
            for attempt, seeds in ((3, True), (4, False)):
                hosts.kill(0)
                how = ["--offline"] if seeds else ["--prepare", "--port", hosts.addresses[0].split(":")[1]]
                done = hosts.run("start", "--rejoin", *how, "--data-dir", hosts.directory(0), through=1)
                assert done.returncode == 0, done.stderr
                hosts.start(0, seeds=seeds)
                wait_until("it runs again", lambda count=attempt: len(pids.read_text().split()) == count, 60)
                wait_healthy(hosts)
            hosts.kill(0)
            stop_tasks(data_of(hosts, 0))  # Now it could be a copy, whose original still runs the task.
            faults.delete_journal(data_of(hosts, 0))
            hosts.start(0)
            wait_healthy(hosts)
            assert [(each.state, each.attempt) for each in client.tasks.list()] == [("running", 4)]
    finally:
        hosts.kill(*hosts.processes)
        for number in range(3):
            stop_tasks(data_of(hosts, number))
