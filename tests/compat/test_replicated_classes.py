"""Replicated classes in processes and members of 0.9.0 and 0.10.0, beside this version's."""

import pytest

from raftos import Client
from raftos.errors import Conflict
from raftos.levels import LEVEL
from tests.compat.releases import CURRENT, VARIABLES, build
from tests.compat.upgraded_clusters import running
from tests.unit.replicated.shop import BOTH_VERSIONS, ONLY_VERSION_2, REJECTED, SOURCE, edited, load
from tests.waiting import wait_until
from tools import console

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

PAY = """
    __equivalent_checksums__ = ["1:a", "1:b"]

with raftos.Client() as client:
    shop = client.replicated.open("shop", Shop)
    print(shop.pay("ada", "bob", 1, ""))
    client.replicated.snapshot(shop)
"""


@pytest.fixture
def home(monkeypatch):
    with console.temporary_home() as folder:
        monkeypatch.setenv("RAFTOS_HOME", str(folder))
        yield folder


def test_both_versions_share_an_instance_through_an_upgrade(tmp_path, home, monkeypatch):
    release = build("dc556d9", tmp_path / "release")

    def pay_as_release(source=SOURCE):
        return int(release.run("python", "-c", source + PAY, home=home).stdout)

    def pay(client, source=SOURCE, name="shop"):
        return client.replicated.open(name, load(tmp_path, source)).pay("ada", "bob", 1, "")

    def upgrade(client, name):
        return client.replicated.upgrade(client.replicated.open(name, load(tmp_path, BOTH_VERSIONS)))

    with running(release, home, "--nodes", "1"), Client() as client:
        assert pay_as_release() == 1
        assert pay(client) == 2
        assert pay(client, name="on an old member") == 1
        assert upgrade(client, "on an old member").protection is None

    with monkeypatch.context() as patch:
        patch.setitem(VARIABLES, "RAFTOS_HOLD_LEVEL", "true")
        with running(CURRENT, home), Client() as client:
            assert pay(client, name="at level 10") == 1
            assert upgrade(client, "at level 10").protection is None

    with running(CURRENT, home), Client() as client:
        wait_until("the level is enabled", lambda: client.status().level == LEVEL)
        assert pay(client) == 3
        assert pay(client, REJECTED["bug fix"]) == 4
        assert pay_as_release() == 5
        upgrade(client, "shop")
        changed = edited("FEE = 0", "FEE = 1 - 1", ONLY_VERSION_2)
        with pytest.raises(Conflict):
            pay(client, changed)
        assert pay_as_release(changed) == 6
        client.replicated.rewind(client.replicated.plan_rewind("shop", 1, keep_records=True))
        assert pay_as_release(BOTH_VERSIONS) == 7
        assert "shop" in release.cli("replicated", "ls", home=home)


def test_digests_of_the_source_begin_with_their_level(tmp_path, home, monkeypatch, caplog):
    release = build("ca15d87", tmp_path / "release")
    strict = edited("    FEE = 0", "    FEE = 0\n    __strict_source__ = True")
    other_file = edited("@dataclass", "@dataclass(order=True)", strict)

    def pay_as_release(source):
        script = tmp_path / "released_shop.py"
        script.write_text(source + PAY)
        return int(release.run("python", str(script), home=home).stdout)

    def pay(client, source, name="shop"):
        return client.replicated.open(name, load(tmp_path, source)).pay("ada", "bob", 1, "")

    with running(release, home, "--nodes", "1"), Client() as client:
        assert pay(client, strict, "on an old member") == 1

    with monkeypatch.context() as patch:
        patch.setitem(VARIABLES, "RAFTOS_HOLD_LEVEL", "true")
        with running(CURRENT, home), Client() as client:
            assert pay(client, strict, "at level 11") == 1

    with running(CURRENT, home), Client() as client:
        wait_until("the level is enabled", lambda: client.status().level == LEVEL)
        caplog.clear()
        assert pay(client, other_file, "on an old member") == 2
        assert pay(client, other_file, "at level 11") == 2
        assert caplog.text.count("has no effect until its next upgrade") == 2
        assert pay(client, strict) == 1
        with pytest.raises(Conflict, match="changed: Payment"):
            pay(client, other_file)
        assert pay_as_release(other_file) == 2
        with pytest.raises(AssertionError, match="changed: pay"):
            pay_as_release(REJECTED["bug fix"])
