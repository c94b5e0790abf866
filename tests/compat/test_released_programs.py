"""The previous release's SDK and documented examples against this version's cluster, and the reverse."""

import json
import re
import subprocess
from contextlib import contextmanager

import pytest
from msgspec import structs

from raftos import Client
from raftos.client import contexts
from raftos.errors import Conflict, Unauthorized
from tests.compat.releases import CURRENT, FIRST, PREVIOUS, build
from tests.compat.stored_data import Api
from tests.compat.upgraded_clusters import running, upgraded
from tests.waiting import wait_until
from tools import console
from tools.markdown import blocks

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]
each_release = pytest.mark.parametrize("commit", [PREVIOUS])


@pytest.fixture(scope="module")
def releases(tmp_path_factory):
    return {commit: build(commit, tmp_path_factory.mktemp(commit)) for commit in (FIRST, PREVIOUS)}


@pytest.fixture
def home(monkeypatch):
    with console.temporary_home() as folder:
        monkeypatch.setenv("RAFTOS_HOME", str(folder))
        yield folder


@contextmanager
def program(version, text, home):
    """A Python program that runs beside the test."""
    command = [version.bin / "python", "-uc", text]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, cwd=home, env=console.environment(home), text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def run_examples(release, sdk, home):
    docs = release.source / "docs"
    pages = [release.source / "README.md", *sorted(docs.glob("*.md")), *sorted(docs.glob("howto/*.md"))]
    examples = [block for page in pages for block in blocks(page, "python")]
    assert examples
    for block in examples:
        with program(sdk, block.text, home) as process:
            output, _ = process.communicate(timeout=60)
        assert process.returncode == 0, f"{block.file}:{block.line}\n{output}"


@each_release
@pytest.mark.parametrize("sdk", ["released", "current"])
def test_python_examples_run_against_a_new_cluster(commit, sdk, releases, home):
    with upgraded(releases[commit], home):
        run_examples(releases[commit], CURRENT if sdk == "current" else releases[commit], home)


@each_release
@pytest.mark.parametrize("page", ["README.md", "docs/tutorial.md", "docs/operations/disk-space.md"])
def test_shell_examples_run_with_the_new_cli(commit, page, releases, home):
    source = releases[commit].source
    played = list(console.play(source / page, home))
    assert played
    assert [(each.step.command, each.output) for each in played if each.code] == []


HOLDER = """
from raftos import Client
with Client() as client, client.lock("shared", ttl_s=3600) as held:
    print(held.token)
    input()
"""


@each_release
def test_old_and_new_waiters_wake_each_other(commit, releases, home):
    """The leases last an hour, so only an event can wake a waiter."""

    def has_watchers(count):
        return f"\nraftos_watchers {count}" in Api(home).get("/metrics").decode()

    with upgraded(releases[commit], home, "--nodes", "1") as client:
        first = client.lock.acquire("shared", ttl_s=3600)
        with program(releases[commit], HOLDER, home) as old:
            wait_until("the old SDK waits", lambda: has_watchers(1))
            client.lock.release("shared", first.token)
            token = int(old.stdout.readline())
            assert client.lock.show("shared").pid == old.pid
            with pytest.raises(Conflict):
                client.lock.acquire("shared", wait_s=0)
            wait_until("the old SDK stops watching", lambda: has_watchers(0))
            with program(CURRENT, HOLDER, home) as new:
                wait_until("the new SDK waits", lambda: has_watchers(1))
                old.communicate("\n", timeout=30)
                assert first.token < token < int(new.communicate("\n", timeout=30)[0])


def test_tls_replaces_and_rejects_the_first_release_token(releases, home):
    with running(releases[FIRST], home, "--nodes", "1"):
        secret = releases[FIRST].cli("token", "show", home=home).strip()
    with running(CURRENT, home, "--tls"):
        assert CURRENT.cli("token", "show", home=home).startswith("raftos_")
        contexts.put("dev", structs.replace(contexts.load().contexts["dev"], token=secret))
        with Client() as client, pytest.raises(Unauthorized):
            client.status()


@each_release
def test_new_sdk_works_with_an_old_cluster(commit, releases, home):
    with running(releases[commit], home):
        run_examples(releases[commit], CURRENT, home)


@each_release
def test_new_cli_works_with_an_old_cluster(commit, releases, home, tmp_path):
    def cli(*arguments):
        return CURRENT.cli(*arguments, home=home)

    (tree := tmp_path / "tree").mkdir()
    (tree / "small").write_text("one")
    (tree / "large").write_text("0123456789" * 600_000)
    with running(releases[commit], home):
        cli("kv", "put", "a", "1")
        cli("kv", "txn", "--if-version", "a=1", "--put", "a=2")
        assert cli("kv", "get", "a") == "2\n"
        assert cli("lock", "acquire", "job", "--", "echo", "held") == "held\n"
        cli("fs", "sync", tree, "/tree")
        (tree / "small").write_text("changed")
        cli("fs", "sync", tree, "/tree")
        cli("fs", "put", tree / "large", "/single")
        cli("fs", "cp", "/single", "/copy")
        cli("fs", "mv", "/copy", "/moved")
        assert cli("fs", "cat", "/tree/small") == "changed"
        assert cli("fs", "cat", "/moved") == (tree / "large").read_text()
        cli("fs", "fsck")
        assert "done" in cli("task", "submit", "--wait", "--", "echo", "done")
        items = CURRENT.cli(
            "task", "submit", "--each", "-", "--wait", "--", "echo", "got", "{}", home=home, stdin=b"x\ny\n"
        )
        assert sorted(re.findall(r"got \w", items)) == ["got x", "got y"]
        cli("backup", "create", tmp_path / "backup")
        cli("backup", "verify", tmp_path / "backup")
        cli("fs", "rm", "-r", "/tree")
        assert json.loads(cli("status", "-o", "json"))["alarms"] == []
