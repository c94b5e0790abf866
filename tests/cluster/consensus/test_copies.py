"""Copies of members' directories, started at other addresses, never disturb the original cluster."""

import itertools
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from raftos import Client
from raftos.config import next_port
from tests.cluster.harness.hosts import Hosts
from tests.compat.releases import PREVIOUS, build
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]
ALL = range(3)


def start_all(hosts, *options, **settings):
    for number in ALL:
        hosts.start(number, *options, **settings)
    for number in ALL:
        hosts.wait_for_voters(3, number)


@pytest.fixture
def hosts(tmp_path):
    with Hosts(tmp_path / "original", 3) as made:
        start_all(made)
        yield made


@contextmanager
def writing(hosts):
    """Write during the block. Afterwards each member has gained exactly those keys."""
    stop = threading.Event()

    def keys(number):
        with hosts.client(number) as client:
            return {item.key for item in client.kv.list("")}

    def write():
        with Client([hosts.url(number) for number in ALL], token=hosts.token, timeout_s=30) as client:
            for number in itertools.count():
                client.kv.put(key := f"{hosts.folder.name}/{number}", "1")
                expected.add(key)
                if stop.wait(0.05):
                    return

    expected = keys(0)
    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        writer.result()
    assert [keys(number) for number in ALL] == [expected] * 3


def rejection(copies, number):
    assert copies.processes[number].wait(40) == 1
    message = (copies.folder / f"n{number}.log").read_text().splitlines()[-1]
    assert "is a copy" in message
    assert "restoreFrom" in message
    return message


def restart(hosts, number, **settings):
    hosts.kill(number)
    hosts.start(number, **settings)
    hosts.wait_for_voters(3, number)


def votes_and_entries(hosts):
    files = (*hosts.folder.glob("n*/data/journal/*"), *hosts.folder.glob("n*/data/holders.json"))
    return {file: file.read_bytes().rstrip(b"\0") for file in files}


@pytest.mark.parametrize("copied", [(1,), (2, 0), (0, 1, 2)], ids=len)
def test_copies_beside_the_originals_are_rejected(hosts, tmp_path, copied):
    with writing(hosts), hosts.copy(tmp_path / "copy") as copies:
        before = votes_and_entries(copies)
        for number in copied:
            copies.start(number)
        for number in copied:
            message, status = rejection(copies, number), hosts.run("status")
            for each in (hosts, copies):
                assert next_port(each.addresses[number]) in message
                assert next_port(each.addresses[number]) in status.stdout + status.stderr
        assert hosts.run("status", "--check").returncode == 0
        hosts.kill(copied[0])
        for number in copied:
            copies.start(number)
        assert "with newer data" in rejection(copies, copied[0])
        hosts.start(copied[0])
        hosts.wait_for_voters(3, copied[0])
        assert all(rejection(copies, number) for number in copied)
        assert votes_and_entries(copies) == before


def test_copy_does_not_rejoin_in_place_of_its_original(hosts, tmp_path):
    with hosts.client() as client, hosts.copy(tmp_path / "copy") as copies:
        before, copies.seeds = [each.id for each in client.members.show().items], hosts.seeds
        copies.start(2)
        rejection(copies, 2)
        done = hosts.run("start", "--rejoin", "--prepare", "--data-dir", copies.directory(2))
        assert done.returncode == 4
        assert f"is running at {hosts.url(2)}" in done.stderr
        hosts.kill(2)
        shutil.rmtree(copies.directory(2) / "data" / "journal")
        copies.start(2)
        assert copies.processes[2].wait(40) == 1
        assert f"last ran at {next_port(hosts.addresses[2])}" in (copies.folder / "n2.log").read_text()
        assert [each.id for each in client.members.show().items] == before
        assert hosts.run("start", "--rejoin", "--prepare", "--data-dir", copies.directory(2)).returncode == 0


def test_copied_majority_runs_no_command_on_an_original(tmp_path):
    with Hosts(tmp_path / "original", 3) as hosts:
        del hosts.environment["RAFTOS_TASKS"]
        start_all(hosts)
        for node in ("n1", "n2"):
            wait_until("it runs commands", lambda: hosts.run("exec", node, "--", "true").returncode == 0, 40)  # noqa: B023
        hosts.kill(*ALL)
        with hosts.copy(tmp_path / "copy") as copies:
            del copies.environment["RAFTOS_TASKS"]
            copies.start(0)
            copies.start(1)
            wait_until(
                "the copies run commands", lambda: copies.run("exec", "n1", "--", "true").returncode == 0, 60
            )
            start_all(hosts)
            assert copies.run("exec", "--timeout", "3s", "n2", "--", "true").returncode != 0
            assert hosts.run("exec", "n2", "--", "true").returncode == 0


def test_whole_copy_that_starts_first_runs_apart(hosts, tmp_path):
    with hosts.client() as client:
        client.files.put("/before", content := os.urandom(400_000))
    hosts.kill(*ALL)
    with hosts.copy(tmp_path / "copy") as copies:
        start_all(copies)
        with writing(copies):
            start_all(hosts)
            with writing(hosts):
                restart(hosts, 0)
                restart(copies, 1)
        for each in (hosts, copies):
            with each.client() as client:
                assert client.files.cat("/before") == content
                assert [node.endpoint for node in client.status().nodes] == list(map(each.url, ALL))
    with hosts.client() as client:
        assert not list(client.kv.list("copy/"))


def test_copies_are_rejected_during_an_upgrade(tmp_path):
    """Nothing can connect to the address that n2 advertises, as behind NAT."""
    old, hidden = build(PREVIOUS, tmp_path / "release").bin / "raftos", f"127.0.0.1:{free_port()}"
    with Hosts(tmp_path / "original", 3) as hosts:
        start_all(hosts, program=old)
        with writing(hosts), hosts.copy(tmp_path / "copy") as copies:
            copies.start(0)
            assert next_port(hosts.addresses[0]) in rejection(copies, 0)
            restart(hosts, 0)
            restart(hosts, 2, program=old, advertise=hidden)
            restart(hosts, 1)
            with hosts.client() as client:
                copies.start(2, program=old)
                address = next_port(copies.addresses[2])
                wait_until("the copy is named", lambda: address in str(client.status().warnings), 40)
            copies.kill(2)
            restart(hosts, 2, program=old, advertise=hidden)
            restart(hosts, 2, advertise=hidden)
            restart(hosts, 0)
