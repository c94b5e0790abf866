"""The example domain of CONTRIBUTING.md, added as the guide says, passes the checks and works on daemons."""

import json
import subprocess
import sys
from contextlib import contextmanager

import pytest

from raftos import Client
from raftos.levels import LEVEL
from tests.docs.example_domain import with_example_domain
from tests.waiting import wait_until
from tools import console

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

CHECKS = """
tests/architecture tests/docs/test_docs.py tests/tooling tests/unit/state/test_counters.py
tests/unit/state/test_domain_table.py tests/unit/state/test_domains.py tests/unit/state/test_migrations.py
tests/unit/api/test_openapi.py tests/unit/api/test_policy_markers.py tests/unit/api/test_required_grants.py
tests/unit/api/test_roles.py tests/unit/cli/test_usage.py tests/unit/client/test_sync.py
"""
PROGRAM = """
import asyncio
from pytest import raises
from raftos import AsyncClient, Client
from raftos.errors import Conflict, Denied, InvalidInput, LimitReached, NoSpace

def used(name):
    return {each.name: each.value for each in admin.quota.list()}[name]

async def read(name):
    async with AsyncClient() as client:
        return (await client.counters.get(name)).amount

with Client() as admin:
    before = used("state.bytes")
    assert admin.counters.add("own/a", 2).amount == asyncio.run(read("own/a")) == 2
    assert used("state.bytes") > before
    raises(Conflict, admin.counters.add, "own/a", -3)
    raises(InvalidInput, admin.counters.add, "own/a", 2**62)

    admin.access.set_policy("team", write=["kv:own/"])
    with Client(token=admin.access.create_token("user", policies=["team"]).token) as user:
        raises(Denied, user.counters.add, "other")
        raises(Denied, user.counters.get, "other")
        since = admin.kv.put("mark", "").revision
        admin.counters.add("other")
        assert user.counters.add("own/b").amount == 1
        for client, first in ((admin, "other"), (user, "own/b")):
            with client.events(["counters"], since=since) as events:
                event = next(iter(events))
                assert (event.type, event.fields["name"]) == ("counters.changed", first)

    admin.quota.set("counters.count", used("counters.count"))
    raises(LimitReached, admin.counters.add, "more")
    admin.kv.put("large", bytes(2**20))
    admin.quota.set("state.bytes", 2**20, force=True)
    raises(NoSpace, admin.counters.add, "own/a")
    assert admin.counters.add("own/a", -2).amount == 0
"""


@pytest.fixture(scope="module")
def copy(tmp_path_factory):
    return with_example_domain(tmp_path_factory.mktemp("checkout"))


@pytest.fixture
def home(monkeypatch):
    with console.temporary_home() as folder:
        monkeypatch.setenv("RAFTOS_HOME", str(folder))
        yield folder


def use(copy, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", f"{copy}:{copy}/cli")


def python(folder, *arguments):
    done = subprocess.run(
        [sys.executable, *arguments], cwd=folder, check=False, capture_output=True, text=True, timeout=500
    )
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-5000:]


def printed(command, home):
    code, output = console.run(command, home)
    assert code == 0, output
    return output.strip()


@contextmanager
def running(home):
    printed("raftos dev start --detach --timeout 60", home)
    with Client() as client:
        yield client
    printed("raftos dev stop", home)


def test_example_passes_the_checks(copy, monkeypatch):
    use(copy, monkeypatch)
    subprocess.run(["git", "init", "-q"], cwd=copy, check=True)
    python(copy, "-m", "tests.features")
    python(copy, "-m", "tools.generate")
    assert "raftos counter add" in (copy / "docs/cli.md").read_text()
    python(copy, "-m", "ruff", "format", "--check", ".")
    python(copy, "-m", "ruff", "check", ".")
    python(copy, "-m", "mypy", "raftos/state/domains/table.py", "cli/raftos_cli/counter.py")
    python(copy, "-m", "pytest", "-q", "-m", "not nightly and not slow", *CHECKS.split())


@pytest.mark.parametrize("is_upgrade", [False, True])
def test_example_works_on_daemons(copy, home, monkeypatch, is_upgrade):
    if is_upgrade:
        with running(home) as client:
            client.kv.put("before", "kept")
            assert client.status().level == LEVEL
    use(copy, monkeypatch)
    with running(home) as client:
        wait_until("the level is enabled", lambda: client.status().level == LEVEL + 1)
        assert printed("raftos counter add visits", home) == "1"
        assert console.run("raftos counter add visits --amount -2", home)[0] == 4
        python(home, "-c", PROGRAM)
    with running(home) as client:
        assert json.loads(printed("raftos counter get visits -o json", home)) == {
            "name": "visits",
            "amount": 1,
        }
        assert not is_upgrade or client.kv.get("before").value == b"kept"
