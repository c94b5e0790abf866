"""Holding a feature level back, and clients of other versions than their member."""

import tomllib

import msgspec
import pytest
from msgspec import inspect
from msgspec.structs import force_setattr

from raftos import AsyncClient
from raftos.agent.load_sampler import LoadSampler
from raftos.api.routes import batch
from raftos.client.http import pool
from raftos.control import upgrade
from raftos.errors import Conflict, NotEnabled
from raftos.levels import LEVEL, VERSION
from raftos.node.background import Background
from raftos.node.scan import Scanner
from raftos.rpc.registry import SERVICES
from raftos.state.domains import chat, members, tasks
from raftos.state.domains.table import DOMAINS
from raftos.state.features import leveled_fields
from raftos_cli.level import next_level
from tests.compat.releases import ROOT
from tests.unit.api.harness import TOKEN, Api

STRICT_FIELDS = {
    "Attempt": 2, "Autoscale": 4, "Block": 4, "CorsRule": 6, "HealthCheck": 5, "LedgerEntry": 9,
    "LifecycleRule": 6, "PolicyLimits": 6, "Route": 2, "ServiceSettings": 11, "Spec": 20, "TlsOptions": 1,
    "TriggerSource": 6,
}  # fmt: skip
"""The structs in responses that 0.4.0 decodes strictly, and how many fields it knows."""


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


def structs_in(value):
    if isinstance(value, inspect.StructType):
        yield value.cls
    if isinstance(value, inspect.Type | inspect.Field):
        value = msgspec.structs.astuple(value)
    for each in value if isinstance(value, tuple) else ():
        yield from structs_in(each)


def test_strict_structs_in_responses_gain_only_fields_that_older_clients_never_get():
    answers = [each for domain in DOMAINS for each in (*domain.answers.values(), *domain.events)]
    answers += [verb.answer for verbs in SERVICES.values() for verb in verbs]
    kinds = set(structs_in(inspect.multi_type_info(answers)))
    found = {
        each.__name__: len(each.__struct_fields__)
        for each in kinds
        if each.__struct_config__.forbid_unknown_fields
    }
    found["Spec"] -= sum(field.level > 5 for field in leveled_fields(tasks.Spec))
    assert STRICT_FIELDS.items() <= found.items(), "add the field beside the struct: see CONTRIBUTING.md"


async def test_level_waits_for_the_operator_while_any_member_holds_it(tmp_path):
    async def is_planned():
        return bool(upgrade.plan(await background._view(0)))

    async with Api(tmp_path, names=["n1", "n2", "n3"], young=True) as api, client_of(api) as client:
        background = Background(api.member, LoadSampler(), Scanner(api.member), {})
        await api.member.submit_own(members.Register("id-n3", "n3", "", "", "0.4.0", 5), 1e12)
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
        assert status.enabled == 5
        assert status.newest == LEVEL
        assert status.held_by == ["n2"]
        assert [(await client.members.enable_level()).enabled for _ in range(2)] == [LEVEL, LEVEL]


async def test_older_client_neither_sees_nor_drops_newer_options(tmp_path):
    async with Api(tmp_path) as api, client_of(api) as new, client_of(api, "0.3.0; level=4") as old:
        await new.services.run("db", ["a"], stop_signal="INT", volumes=["data"], before="migrate")
        await new.triggers.add("job", ["a"], cron="@daily", stop_signal="INT")
        assert (await old.services.show("db")).current.spec.stop_signal is None
        assert (await old.triggers.show("job")).spec.stop_signal is None
        changed = [
            await old.services.apply("db", ["b"]),
            await old.triggers.apply("job", ["b"], cron="@daily"),
        ]
        assert [change.field for each in changed for change in each.changes] == ["argv", "argv"]
        service, trigger = (await new.services.show("db")).current, await new.triggers.show("job")
        assert {(each.spec.argv, each.spec.stop_signal) for each in (service, trigger)} == {(("b",), "INT")}
        assert service.volumes == {"data": ""}
        assert service.before == "migrate"
        await new.triggers.apply("job", ["b"], cron="@daily")
        assert (await new.triggers.show("job")).spec.stop_signal is None
        await new.services.run("closed", ["a"], access="none")
        with pytest.raises(Conflict):
            await old.services.update("closed", access="user")
        assert [each.version for each in (await new.members.level()).older_clients] == ["0.3.0"]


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


async def test_level_counts_the_files_and_messages_to_index(tmp_path):
    async with Api(tmp_path, young=True, keeps_files=True) as api, client_of(api) as client:
        await api.member.submit_own(members.Register("id-n1", "n1", "", "", "0.4.0", 5), 1e12)
        await api.member.register()
        await api.member.submit_own(chat.Create("room"), 1e12)
        for number in range(3):
            await api.member.submit_own(chat.Post("room", "ann", f"text {number}"), 1e12)
        await api.hold_files()
        for path in ("/a", "/b"):
            await client.files.put(path, b"")
        text = " ".join(next_level(await client.members.level()))
        assert "2 file versions" in text
        assert "3 chat messages" in text
        enabled = await client.members.enable_level()
        assert enabled.indexed_files == 0
        assert enabled.indexed_messages == 0
