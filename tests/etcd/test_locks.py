"""The Lock and Election services beside etcdctl's client-side locks, on three members."""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.cluster.harness.daemons import running_cluster
from tests.deploy.tools import output, program
from tests.etcd.etcdctl import Etcdctl, lines
from tests.etcd.sides import Side, text
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

RUST_CLIENT = """
import asyncio, os, sys
from etcd_client import Client, EtcdLockOption

async def main():
    for ttl in (None, 60, None):
        async with Client([sys.argv[1]]).with_lock(EtcdLockOption(lock_name=b"mixed", ttl=ttl)):
            os.mkdir(sys.argv[2])
            await asyncio.sleep(0.2)
            os.rmdir(sys.argv[2])
    print("ran", flush=True)
    os._exit(0)  # Without finalizing the interpreter under the client's threads.

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    program("etcdctl", "etcd-client")
    with running_cluster(tmp_path_factory.mktemp("locks"), 3) as made:
        made.dev.record.etcd = True
        made.dev.assign_ports(None)
        for member in made.members:
            made.configure(member, etcd_open=True)
        made.start()
        made.settle()
        yield made


def url(member):
    return f"http://127.0.0.1:{member.etcd_port}"


def wait_for_keys(etcdctl, prefix, count):
    wait_until(f"{count} keys exist", lambda: etcdctl.json("get", "--prefix", prefix).get("count") == count)


def call(member, path, body):
    with closing(Side(member.etcd_port, timeout_s=120)) as side:
        return side.call(path, body)


def test_member_lists_are_complete_after_a_start(cluster):
    expected = [[url(each)] for each in cluster.members]
    for member in cluster.members:
        cluster.kill(member)
        cluster.start(member)
        listed = Etcdctl(url(member)).json("member", "list")["members"]
        assert [each.get("clientURLs") for each in listed] == expected


def test_rusts_client_and_etcdctl_exclude_each_other(cluster, tmp_path):
    etcdctl, held = Etcdctl(url(cluster.leader())), tmp_path / "held"
    script = f"mkdir {held} && sleep 0.2 && rmdir {held} && echo ran"
    with ThreadPoolExecutor(6) as pool, etcdctl.running("lock", "mixed") as first:
        lines(first, 1)
        runs = [
            pool.submit(output, sys.executable, "-c", RUST_CLIENT, url(each), held)
            for each in cluster.members
        ]
        wait_for_keys(etcdctl, "mixed/", 4)
        runs += [pool.submit(etcdctl, "lock", "mixed", "--", "sh", "-c", script) for _ in range(3)]
        wait_for_keys(etcdctl, "mixed/", 7)
        first.terminate()
        assert [each.result() for each in runs] == ["ran\n"] * 6


def test_campaign_waits_for_etcdctl_through_a_leader_change(cluster):
    leader, follower = cluster.leader(), cluster.followers()[0]
    etcdctl = Etcdctl(url(follower))
    with ThreadPoolExecutor(1) as pool, etcdctl.running("elect", "vote", "one") as one:
        assert lines(one, 2)[1] == "one"
        two = pool.submit(
            call, follower, "/v3/election/campaign", {"name": text("vote"), "value": text("two")}
        )
        wait_for_keys(etcdctl, "vote/", 2)
        cluster.kill(leader)
        cluster.start(leader)
        assert call(follower, "/v3/election/leader", {"name": text("vote")})[1]["kv"]["value"] == text("one")
        assert not two.done()
        one.terminate()
        won = two.result()[1]["leader"]
    with etcdctl.running("elect", "--listen", "vote") as observer, etcdctl.running("elect", "vote", "three"):
        assert lines(observer, 2)[1] == "two"
        won["rev"] = etcdctl.json("get", "--prefix", "vote/", "--sort-by=CREATE")["kvs"][0]["create_revision"]
        call(follower, "/v3/election/resign", {"leader": won})
        assert lines(observer, 2)[1] == "three"


@pytest.mark.parametrize("fault", ["stop", "no quorum"])
def test_waiter_at_a_failing_member_gets_an_error_and_leaves_the_queue(cluster, fault):
    member, *others = cluster.members
    etcdctl, request = Etcdctl(url(member)), {"name": text(fault)}
    leases = [call(member, "/v3/lease/grant", {"TTL": 600})[1]["ID"] for _ in range(2)]
    call(member, "/v3/lock/lock", request | {"lease": leases[0]})
    with ThreadPoolExecutor(1) as pool:
        waiter = pool.submit(call, member, "/v3/lock/lock", request | {"lease": leases[1]})
        wait_for_keys(etcdctl, f"{fault}/", 2)
        if fault == "stop":
            cluster.stop(member)
            cluster.start(member)
        else:
            cluster.kill(*others)
            waiter.result()
            for path, status in (("/livez", 200), ("/readyz", 503)):
                with closing(HTTPConnection("127.0.0.1", member.etcd_port, timeout=30)) as probe:
                    probe.request("GET", path)
                    assert probe.getresponse().status == status
            cluster.start(*others)
        assert waiter.result()[0] == 503
    wait_for_keys(etcdctl, f"{fault}/", 1)
