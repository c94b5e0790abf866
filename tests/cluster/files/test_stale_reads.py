"""Reading files without a quorum, and following the hints that advise it."""

import json
import os
import re

import pytest

from raftos import Client
from raftos_cli.common.hints import STALE_READERS
from tests.cluster.harness.contents import wait_balanced
from tests.cluster.harness.daemons import running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(120)

LARGE = os.urandom(9 << 20)
SHORT = ("--timeout", "0.8")
ARGUMENTS = {
    "raftos kv get": ["a"],
    "raftos fs cat": ["/docs/a.txt"],
    "raftos fs get": ["/docs/a.txt"],
    "raftos chat history": ["room"],
    "raftos chat search": ["word"],
    "raftos task show": ["true"],
}


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    """A cluster whose only living member lacks some of the files in /single, and a token for /docs/sub."""
    with running_cluster(tmp_path_factory.mktemp("alone"), 3) as cluster:
        cluster.start()
        cluster.wait_registered()
        wait_balanced(cluster)
        with cluster.client() as client:
            client.kv.put("a", "1")
            client.chat.create("room")
            client.tasks.submit(["true"])
            for content in (b"old", b"a"):
                client.files.put("/docs/a.txt", content)
            client.files.put("/docs/sub/large", LARGE)
            client.files.mkdir("/single")
            client.files.set("/single", copies=1)
            paths = "/docs/a.txt", "/docs/sub/large"
            wait_until("all have them", lambda: all(len(client.files.stat(at).replicas) == 3 for at in paths))
            made = cluster.cli("policy", "set", "sub", "--read", "files:/docs/sub")
            assert made.exit_code == 0, made.output
            token = client.access.create_token("user", policies=["sub"]).token
        for number, member in enumerate(cluster.members * 8):  # Each member prefers to store them itself.
            with cluster.client(member) as client:
                client.files.put(f"/single/{number}", b"only on %d" % number)
        cluster.settle()
        survivor = cluster.followers()[0]
        cluster.kill(*(each for each in cluster.members if each is not survivor))
        yield cluster, survivor, token


@pytest.mark.parametrize("command", STALE_READERS)
def test_advised_stale_read_works(alone, project, command):
    cluster, words = alone[0], [*command.split()[1:], *ARGUMENTS.get(command, ())]
    failed = cluster.cli(*words, *SHORT)
    assert failed.exit_code == 5, failed.output
    assert f"`{command} --stale`" in failed.stderr, failed.output
    assert cluster.cli(*words, "--stale").exit_code == 0


@pytest.mark.parametrize("command", ["trigger ls", "fs stat /docs", "service ls", "fs mkdir /x"])
def test_other_commands_do_not_advise_it(alone, command):
    failed = alone[0].cli(*command.split(), *SHORT)
    assert failed.exit_code == 5
    assert "stale" not in failed.stderr


def test_commands_read_and_say_the_age(alone, project, tmp_path):
    for words, printed in (
        ("ls /docs -o name", "a.txt\nsub\n"),
        ("ls /docs/a.txt -o name", "/docs/a.txt\n"),
        ("ls /**/l* -o name", "/docs/sub/large\n"),
        ("tree /docs", "/docs/a.txt\n/docs/sub/\n/docs/sub/large\n"),
        ("cat /docs/*.txt --version 1", "old"),
        ("get /docs/a.txt -", "a"),
        ("get -r /docs /docs/sub copy", "3 files, 18 MiB\n"),
    ):
        done = alone[0].cli("fs", *words.split(), "--stale")
        assert done.exit_code == 0, done.output
        assert done.stdout.replace("18.0", "18") == printed, done.output
        assert re.fullmatch(r"Stale read: \d+\.\d s old.\n", done.stderr)
    assert (tmp_path / "project/copy/docs/sub/large").read_bytes() == LARGE
    assert "old" in json.loads(alone[0].cli("fs", "ls", "--stale", "-o", "json").stderr)["warning"]


def test_http_read_has_an_age_and_no_write_is_stale(alone):
    cluster, survivor, _ = alone
    path = "/v1/files/content/docs/a.txt?consistency=stale"
    answer = cluster.request(survivor, path)
    assert answer.status == 200
    assert answer.body == b"a"
    assert int(answer.headers["raftos-age-ms"]) > 0
    assert cluster.request(survivor, path + "r").status == 400


def test_permissions_apply(alone, monkeypatch):
    cluster, survivor, token = alone
    with cluster.environment(), Client([survivor.endpoint], token=token) as client:
        assert client.files.cat("/docs/sub/large", stale=True) == LARGE
        assert client.files.age_ms("/docs/sub/large") > 0
    monkeypatch.setenv("RAFTOS_TOKEN", token)
    assert cluster.cli("fs", "ls", "/docs/sub", "--stale").exit_code == 0
    denied = cluster.cli("fs", "cat", "/docs/a.txt", "--stale")
    assert denied.exit_code == 6
    assert denied.stdout == ""


def test_missing_chunk_is_a_clear_error(alone, project, tmp_path):
    for number in range(24):
        if (failed := alone[0].cli("fs", "get", f"/single/{number}", "--stale")).exit_code:
            break
    assert failed.exit_code == 5, failed.output
    assert "no reachable member has chunk" in failed.stderr, failed.output
    assert "--stale" not in failed.stderr
    assert len(list((tmp_path / "project").iterdir())) == number
