"""`raftos recover` refuses while another member of its cluster responds or may be frozen, and only then."""

import json
import shutil
import signal

import pytest

from tests.cluster.harness.hosts import Hosts
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]


@pytest.fixture
def hosts(tmp_path):
    """Three members, of which n0 is stopped, and two spare addresses."""
    with Hosts(tmp_path, 5) as hosts:
        for number in range(3):
            hosts.start(number)
        hosts.wait_for_voters(3)
        with hosts.client() as client:
            client.kv.put("early", "1")
        hosts.kill(0)
        yield hosts


def recover(hosts, *options):
    return hosts.run("recover", "--config", hosts.directory(0) / "member.json", "--yes", "main", *options)


def stored(hosts):
    """The files of n0, except SQLite's index of its WAL, which every reader rebuilds."""
    files = (each for each in hosts.directory(0).rglob("*") if each.is_file())
    return {each: each.read_bytes() for each in files if not each.name.endswith("-shm")}


def assert_recovers(hosts, *options):
    done = recover(hosts, *options)
    assert done.returncode == 0, done.stderr
    assert "repeat recent revocations" in (done.stdout + done.stderr).splitlines()[-1]
    hosts.start(0)
    hosts.wait_for_voters(1)
    with hosts.client() as client:
        assert client.kv.get("early").value == b"1"


def test_running_members_refuse_the_recovery_and_frozen_ones_must_be_named(hosts):
    with hosts.client(1) as client:
        client.kv.put("late", "2")
        before = stored(hosts)
        refused = recover(hosts)
        assert refused.returncode == 4
        assert all(text in refused.stderr for text in ("n1 (", "n2 (", "; a majority works"))
        assert stored(hosts) == before
        assert client.kv.get("late").value == b"2"
    hosts.processes[2].send_signal(signal.SIGSTOP)
    wait_until("n1 has no quorum", lambda: hosts.run("status", "--check", through=1).returncode == 5)
    refused = recover(hosts, "--without", "n1", "--without", "n2")
    assert refused.returncode == 4
    assert all(text in refused.stderr for text in ("n1 (", "no majority works"))
    hosts.processes[1].send_signal(signal.SIGSTOP)
    for options in ((), ("--without", "n1")):
        refused = recover(hosts, *options)
        assert refused.returncode == 4
        assert "`--without n1 --without n2`" in refused.stderr
        assert stored(hosts) == before
    hosts.kill(1)
    assert "`--without n2`" in recover(hosts).stderr
    assert_recovers(hosts, "--without", "n2")


def test_member_that_only_the_seeds_name_refuses_the_recovery(hosts):
    hosts.seeds.append(hosts.addresses[3])
    hosts.start(0)
    hosts.wait_for_voters(3)
    hosts.kill(0)
    hosts.start(3)
    wait_until("n3 votes", lambda: '"n3"' in hosts.run("status", "-o", "json", through=3).stdout, 60)
    hosts.kill(1, 2)
    refused = recover(hosts)
    assert refused.returncode == 4
    assert "n3 (" in refused.stderr


def test_other_cluster_and_empty_seed_at_the_old_addresses_do_not_count(hosts):
    hosts.kill(1, 2)
    for number in (1, 2):
        shutil.rmtree(hosts.directory(number))
    hosts.seeds = [hosts.addresses[1]]
    hosts.start(1)
    hosts.wait_for_voters(1, through=1)
    hosts.seeds = [hosts.addresses[2], hosts.addresses[4]]
    hosts.start(2)
    wait_until("n2 waits", lambda: "waiting" in (hosts.folder / "n2.log").read_text().splitlines()[-1], 60)
    other = json.loads(hosts.run("status", "-o", "json", through=1).stdout)["cluster_id"]
    assert other not in (hosts.directory(0) / "member.json").read_text()
    hosts.seeds = hosts.addresses[:1]
    assert_recovers(hosts)
