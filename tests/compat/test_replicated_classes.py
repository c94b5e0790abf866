"""Replicated classes in processes and members of the previous release, beside this version's."""

import pytest

from raftos import Client
from raftos.errors import Conflict, Diverged
from raftos.levels import LEVEL
from tests.compat.releases import CURRENT, PREVIOUS, build
from tests.compat.upgraded_clusters import running
from tests.unit.replicated.shop import BOTH_VERSIONS, REJECTED, SOURCE, edited, load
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
OUTER_CONSTANT = "RATE = 1" + edited("[dst] += cents", "[dst] += cents * RATE")
ONLY_PAY = """
with raftos.Client() as client:
    shop = client.replicated.open("shop", Shop)
    follower = client.replicated.stale(shop)
    follower.report()
    shop.pay("ada", "bob", 1, "")
    print(follower.report()["bob"])
"""


@pytest.fixture
def home(monkeypatch):
    with console.temporary_home() as folder:
        monkeypatch.setenv("RAFTOS_HOME", str(folder))
        yield folder


@pytest.mark.parametrize("commit", [PREVIOUS])
def test_both_versions_share_an_instance_through_an_upgrade(commit, tmp_path, home):
    release = build(commit, tmp_path / "release")

    def pay_as_release(source=SOURCE):
        script = tmp_path / "released_shop.py"
        script.write_text(source + PAY)
        return int(release.run("python", script, home=home).stdout)

    def pay(client, source=SOURCE):
        return client.replicated.open("shop", load(tmp_path, source)).pay("ada", "bob", 1, "")

    with running(release, home, "--nodes", "1"), Client() as client:
        assert pay_as_release() == 1
        assert pay(client) == 2

    with running(CURRENT, home), Client() as client:
        wait_until("the level is enabled", lambda: client.status().level == LEVEL)
        assert pay(client) == 3
        assert pay_as_release() == 4
        with pytest.raises(Conflict):
            pay(client, REJECTED["bug fix"])
        client.replicated.upgrade(client.replicated.open("shop", load(tmp_path, BOTH_VERSIONS)))
        assert pay_as_release(BOTH_VERSIONS) == 5
        client.replicated.rewind(client.replicated.plan_rewind("shop", 1, keep_records=True))
        assert pay_as_release(BOTH_VERSIONS) == 6
        assert "shop" in release.cli("replicated", "ls", home=home)


@pytest.mark.parametrize("commit", [PREVIOUS])
def test_seal_is_shared_with_the_release(commit, tmp_path, home):
    release = build(commit, tmp_path / "release")
    script = tmp_path / "released_shop.py"
    script.write_text(OUTER_CONSTANT + ONLY_PAY)
    other_rate = edited("RATE = 1", "RATE = 2", OUTER_CONSTANT)

    def pay_as_release():
        return int(release.run("python", script, home=home).stdout)

    def pay():
        with Client() as writer:
            return writer.replicated.open("shop", load(tmp_path, OUTER_CONSTANT)).pay("ada", "bob", 1, "")

    with running(release, home, "--nodes", "1"):
        assert pay_as_release() == 1
        assert pay() == 2

    with running(CURRENT, home), Client() as client:
        wait_until("the level is enabled", lambda: client.status().level == LEVEL)
        assert client.replicated.list()[0].seal.number == 2
        assert pay() == 3
        assert pay_as_release() == 4
        with pytest.raises(Diverged):
            client.replicated.open("shop", load(tmp_path, other_rate))
        assert pay() == 5
