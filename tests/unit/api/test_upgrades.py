"""Holding a feature level back, and clients of other versions than their member."""

import tomllib

import msgspec
import pytest
from msgspec.structs import force_setattr

from raftos import AsyncClient
from raftos.agent.load_sampler import LoadSampler
from raftos.api.routes import batch
from raftos.client.http import pool
from raftos.control import upgrade
from raftos.errors import NotEnabled
from raftos.levels import LEVEL, MIN_LEVEL, VERSION
from raftos.node.background import Background
from raftos.node.scan import Scanner
from raftos.state.domains import members
from tests.compat.releases import ROOT
from tests.unit.api.harness import TOKEN, Api


def client_of(api, version=""):
    """A client that claims to be of another version, such as `0.3.0; level=4`."""
    client = AsyncClient([f"http://127.0.0.1:{api.port}"], token=TOKEN)
    with pytest.MonkeyPatch.context() as patch:
        if version:
            patch.setattr(pool, "_VERSION_HEADER", f"Raftos-Client: {version}\r\n")
        client._core.open_pool()
    return client


def test_clients_send_the_version_of_the_package():
    assert tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"] == VERSION


async def test_level_waits_for_the_operator_while_any_member_holds_it(tmp_path):
    async def is_planned():
        return bool(upgrade.plan(await background._view(0)))

    async with Api(tmp_path, names=["n1", "n2", "n3"], young=True) as api, client_of(api) as client:
        background = Background(api.member, LoadSampler(), Scanner(api.member), {})
        await api.member.submit_own(members.Register("id-n3", "n3", "", "", "0.11.0", MIN_LEVEL), 1e12)
        for member in api.members.values():
            with pytest.raises(NotEnabled, match=r"upgrade .*n3"):
                await client.members.enable_level()
            await member.register()
        assert await is_planned()
        api.cluster.cut("id-n2")
        assert not await is_planned()
        with pytest.raises(NotEnabled, match="start or remove n2"):
            await client.members.enable_level()
        api.cluster.heal("id-n2")
        force_setattr(api.members["n2"].config, "hold_level", True)
        assert not await is_planned()
        status = await client.members.level()
        assert status.enabled == MIN_LEVEL
        assert status.newest == LEVEL
        assert status.held_by == ["n2"]
        assert [(await client.members.enable_level()).enabled for _ in range(2)] == [LEVEL, LEVEL]


async def test_older_client_does_not_drop_newer_options(tmp_path):
    """The client claims a level from before `stop_signal`, as the previous release does for a new option."""
    async with Api(tmp_path) as api, client_of(api) as new, client_of(api, "0.3.0; level=4") as old:
        await new.services.run("db", ["a"], stop_signal="INT")
        await new.triggers.add("job", ["a"], cron="@daily", stop_signal="INT")
        changed = [
            await old.services.apply("db", ["b"]),
            await old.triggers.apply("job", ["b"], cron="@daily"),
        ]
        assert [change.field for each in changed for change in each.changes] == ["argv", "argv"]
        service, trigger = (await new.services.show("db")).current, await new.triggers.show("job")
        assert {(each.spec.argv, each.spec.stop_signal) for each in (service, trigger)} == {(("b",), "INT")}
        await new.triggers.apply("job", ["b"], cron="@daily")
        assert (await new.triggers.show("job")).spec.stop_signal is None
        assert [each.version for each in (await new.members.level()).older_clients] == ["0.3.0"]


async def test_version_below_the_enabled_level_cannot_join(tmp_path):
    async with Api(tmp_path) as api, client_of(api, f"0.11.0; level={LEVEL - 1}") as old:
        with pytest.raises(NotEnabled, match="upgrade this host"):
            await old.members.add("id-new", "new", peer_address="127.0.0.1:1", endpoint="http://127.0.0.1:2")
        assert [each.name for each in (await old.members.show()).items] == ["n1"]


async def test_client_ignores_the_fields_of_a_newer_member(tmp_path, monkeypatch):
    def with_new_fields(value):
        plain = msgspec.to_builtins(value)
        [version], settings = plain["versions"], plain["settings"]
        for struct in (version["spec"], version["check"], settings, settings["routes"][0]):
            struct["future"] = 1
        return msgspec.msgpack.encode({"ok": plain})

    async with Api(tmp_path) as api, client_of(api) as client:
        await client.services.run("web", ["a"], ports=["http"], check="tcp", routes=["a.test"])
        expected = await client.services.show("web")
        monkeypatch.setattr(batch, "_msgpack_result", with_new_fields)
        assert await client.services.show("web") == expected
