"""The CLI, the dashboard's proxy and long-lived clients find the members that work."""

import json
import os
import subprocess
from urllib.request import urlopen

import pytest

from raftos import Client
from raftos.testing import Cluster
from tests.compat.releases import CURRENT
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(300)


def raftos(*words, check=True):
    return CURRENT.run("raftos", *words, home=os.environ["RAFTOS_HOME"], check=check)


def cut_off(cluster, *names):
    cluster.partition(names)
    wait_until(
        "the lost quorum",
        lambda: raftos("status", "--check", "--endpoint", names[0], check=False).returncode == 5,
    )
    cluster.leader()


def test_commands_work_with_the_first_two_of_five_cut_off(tmp_path):
    with Cluster(5) as cluster:
        in_order = ("--endpoint", ",".join(cluster.endpoints))
        cut_off(cluster, "n1", "n2")
        raftos("kv", "put", "a", "1", *in_order)
        raftos("snapshot", "save", tmp_path / "snapshot", *in_order)
        checked = raftos("status", "--check", "-o", "json", *in_order, check=False)
        assert checked.returncode == 1
        assert json.loads(checked.stdout)["member"] in {"n3", "n4", "n5"}
        assert b"no quorum" not in raftos("doctor", *in_order, check=False).stdout
        minority_advice = raftos("doctor", "--endpoint", "n1", check=False).stdout
        assert b"as seen by n1, and no quorum" in minority_advice
        assert b"remove" not in minority_advice


def test_dashboard_proxy_leaves_a_member_that_is_cut_off(monkeypatch):
    def reaches_majority():
        with urlopen(f"{url}/livez", timeout=30) as response:  # noqa: S310 - the proxy on loopback
            return "Raftos-Quorum" not in response.headers

    monkeypatch.setenv("RAFTOS_DEV_TLS", "1")
    with Cluster() as cluster:
        command = [CURRENT.bin / "raftos", "dashboard", "--print", "--endpoint", cluster.endpoints[0]]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as proxy:
            try:
                url = proxy.stdout.readline().partition("/#")[0]
                assert reaches_majority()
                cut_off(cluster, "n1")
                wait_until("the failover", reaches_majority)
            finally:
                proxy.terminate()


def replace_the_only_member():
    raftos("dev", "add")
    raftos("dev", "remove", "1", "--yes")
    raftos("kv", "put", "a", "new")


def test_client_that_only_mirrors_learns_of_new_members(monkeypatch):
    monkeypatch.setattr("raftos.client.core.saved_endpoints", lambda _target: ())  # As on another host.
    with Cluster(1), Client(context="dev") as client, client.kv.mirror("a") as mirror:
        replace_the_only_member()
        wait_until("the new value", lambda: mirror.get("a") == b"new")


def test_idle_client_finds_new_members_in_its_context():
    with Cluster(1), Client(context="dev") as client:
        client.kv.put("a", "old")
        replace_the_only_member()
        assert client.kv.get("a").value == b"new"
