"""Tokens and quotas end with a warning, and the credentials of agents do not pile up."""

import asyncio
import time

import pytest

from raftos.client import AsyncClient
from raftos.rpc.base import MEMBER
from raftos.security import keys, passwords
from raftos.state.domains import access, agents, files, members, quota, services, tasks, triggers
from raftos.state.domains.agents import departed
from tests.unit.api.credentials import agreed
from tests.unit.api.harness import TOKEN, Api, advancing, run
from tests.unit.api.monitoring import warned
from tests.unit.state.feeder import Feeder

DAY_MS = departed.DAY_MS
TRUE, WITH_ACCESS = tasks.Spec(("true",)), tasks.Spec(("true",), access="viewer")


async def token(api, name, role="user", days=None, **more):
    made = keys.mint(keys.PLAIN)
    ttl_ms = days and int(days * DAY_MS)
    if role in {"viewer", "user"} and "user" not in more:
        more.setdefault("policies", ("unrestricted",))
    await agreed(api, access.CreateToken(made.id, keys.hashed(made), name, role, ttl_ms=ttl_ms, **more))
    return made


def origin(made):
    return access.Origin(f"token:{made.id}")


def test_owner_of_services_and_triggers_is_announced_to_those_who_may_read_them(tmp_path, monkeypatch):
    advance = advancing(monkeypatch)

    async def scenario(api):
        deploy, agent = await token(api, "deploy", days=90), await token(api, "agents", "agent")
        await agreed(api, services.PutService("web", TRUE, origin=origin(deploy)))
        source = triggers.TriggerSource(cron="0 0 * * *")
        await agreed(api, triggers.PutTrigger("daily", TRUE, source, origin=origin(deploy)))
        await agreed(api, access.SetPolicy("web", read=("service:web",)))
        await agreed(api, access.SetPolicy("other", read=("kv:a/",)))
        web, other = [await token(api, name, policies=(name,)) for name in ("web", "other")]
        advance(days=75.9)
        assert await warned(api, "TOKEN_EXPIRING") == []
        advance(days=0.2)
        [message] = await warned(api, "TOKEN_EXPIRING")
        assert all(word in message for word in (deploy.id, "service web", "trigger daily", "token rotate"))
        [message] = await warned(api, "TOKEN_EXPIRING", web)
        assert "service web" in message
        assert "daily" not in message
        assert await warned(api, "TOKEN_EXPIRING", other) == await warned(api, "TOKEN_EXPIRING", agent) == []
        await agreed(api, access.PutUser("ann", "user"))
        for kind, name in (("services", "web"), ("triggers", "daily")):
            assert (await api.post(f"/v1/{kind}/chown", {"name": name, "principal": "ann"})).status == 200
        assert await warned(api, "TOKEN_EXPIRING") == []

    run(tmp_path, scenario)


@pytest.mark.parametrize(
    ("role", "days", "uses", "spec", "is_announced"),
    [
        ("user", 90, None, WITH_ACCESS, True),
        ("user", 90, None, TRUE, False),
        ("user", 90, None, None, False),
        ("user", 7, None, WITH_ACCESS, False),
        ("agent", 365, None, None, True),
        ("agent", 365, 3, None, True),
        ("agent", 365, 2, None, False),
        ("member", 30, None, None, True),
        ("agent", 1, None, None, False),
    ],
)
def test_only_a_long_lived_token_in_use_is_announced(
    tmp_path, monkeypatch, role, days, uses, spec, is_announced
):
    advance = advancing(monkeypatch)

    async def scenario(api):
        made = await token(api, "it", role, days, uses=uses)
        await agreed(api, access.SetPolicy("other", read=("kv:a/",)))
        other = await token(api, "other", policies=("other",))
        for host in ("a", "b"):
            await agreed(api, access.Use(made.id, host))
        if spec:
            await agreed(api, tasks.Submit(spec, origin=origin(made)))
        advance(days=days - 0.5)
        assert len(await warned(api, "TOKEN_EXPIRING")) == is_announced
        assert await warned(api, "TOKEN_EXPIRING", other) == []
        if role != "user":
            await token(api, "it", role, 365)
            assert await warned(api, "TOKEN_EXPIRING") == []
        advance(days=1)
        await agreed(api, access.Expire((made.id,)))
        rejected = await api.get("/v1/status", authorization=f"Bearer {made}")
        assert rejected.status == 401
        assert rejected.message.startswith("send a token of this cluster")
        assert all(words in rejected.message for words in ("expired", "log in again"))

    run(tmp_path, scenario)


def test_count_quota_is_announced_at_90_percent(tmp_path):
    async def scenario(api):
        await agreed(api, quota.Set("access.tokens", 10))
        await agreed(api, quota.Set("chat.rooms", 0))
        for count in range(1, 11):
            await token(api, "some")
            found = await warned(api, "QUOTA_LOW")
            assert ["logins" in each for each in found] == [True] * (count >= 9)

    run(tmp_path, scenario)


def test_folder_quotas_are_announced_to_readers(file_cluster_api):
    async def scenario(api, client):
        await client.files.mkdir("/team/a")
        await agreed(api, files.Set("/team/a", quota_bytes=100, retained_quota_bytes=100))
        await agreed(api, access.SetPolicy("other", read=("files:/other",)))
        other = await token(api, "other", policies=("other",))
        await client.files.put("/team/a/file", b"a" * 89)
        assert await warned(api, "QUOTA_LOW") == []
        await client.files.put("/team/a/more", b"b")
        assert ["'/team/a' holds" in each for each in await warned(api, "QUOTA_LOW")] == [True]
        assert await warned(api, "QUOTA_LOW", other) == []
        await agreed(api, files.Remove("/team/a", recursive=True))
        assert ["'/team/a' retains" in each for each in await warned(api, "QUOTA_LOW")] == [True]
        assert await warned(api, "QUOTA_LOW", other) == []

    file_cluster_api(scenario)


@pytest.fixture
def file_cluster_api(tmp_path):
    async def main(scenario):
        async with Api(tmp_path, keeps_files=True) as api:
            await api.hold_files()
            async with AsyncClient([f"http://127.0.0.1:{api.port}"], token=TOKEN) as client:
                await scenario(api, client)

    return lambda scenario: asyncio.run(main(scenario))


def test_enrolling_again_replaces_all_credentials_but_the_one_in_use(tmp_path):
    async def scenario(api):
        joining = await token(api, "m1", "agent")  # It has the agent's id as its name, but is no credential.

        async def enrolled(**more):
            made = await api.post(
                "/v1/agents/enroll", {"id": "m1", **more}, authorization=f"Bearer {joining}"
            )
            return made.json["token"]

        own = [await enrolled(), await enrolled()]
        own += [await enrolled(token=own[1]), await enrolled(token=own[1])]
        assert [bool(api.member.credentials.identify(each)) for each in own] == [False, True, False, True]
        assert api.machine.tallies[access.TOKENS] == 3

    run(tmp_path, scenario)


def test_credential_without_an_agent_expires_unless_the_agent_registers(tmp_path, monkeypatch):
    advance = advancing(monkeypatch)

    async def scenario(api):
        def due():
            return api.member.read_now(lambda db: departed.due(db, api.consensus.cluster_time_ms(), 1))

        own = {n: (await api.post("/v1/agents/enroll", {"id": n})).json["token"] for n in ("a", "b", "c")}
        own["join"] = await token(api, "join", "agent", uses=1)
        await agreed(api, agents.Register(1, "a", "worker"))
        await agreed(api, agents.Mark(1, "worker", "down"))
        await agreed(api, agents.Register(1, "b", "worker"))
        await agreed(api, *due())
        assert due() == []
        advance(days=89)
        assert await warned(api, "TOKEN_EXPIRING") == []
        await agreed(api, agents.Register(1, "c", "late"))
        advance(days=2)
        codes = [
            (await api.get("/v1/status", authorization=f"Bearer {each}")).status for each in own.values()
        ]
        assert codes == [401, 200, 200, 200]

    run(tmp_path, scenario)


def test_nothing_is_deleted_while_the_level_is_held(tmp_path, request):
    feeder = Feeder(tmp_path)
    request.addfinalizer(feeder.close)
    feeder.do(members.Register("m1", "n1", "", "", "", 7))
    assert feeder.machine.level == 7
    feeder.do(agents.Register(1, "a", "worker"), agents.Mark(1, "worker", "down"))
    feeder.now_ms += 100 * DAY_MS

    def read(function):
        return feeder.machine.local_reader().at_once(function)[1]

    [tick] = read(lambda db: departed.due(db, feeder.now_ms, 1))
    feeder.ok(tick)
    assert read(lambda db: departed.due(db, feeder.now_ms, 1)) == []
    assert (feeder.ask(agents.List()).items, feeder.ask(agents.Get("worker")).id) == ([], "a")


def test_agent_that_has_left_may_return_under_another_name(tmp_path, request):
    feeder = Feeder(tmp_path)
    request.addfinalizer(feeder.close)
    feeder.do(members.Register("m1", "n1", "", "", "", 8))
    feeder.do(agents.Register(1, "a", "worker"), agents.Mark(1, "worker", "down"))
    feeder.do(agents.Register(1, "a", "renamed"))
    assert [each.name for each in feeder.ask(agents.List()).items] == ["worker"]
    feeder.now_ms += 8 * DAY_MS
    assert feeder.ok(agents.Register(1, "a", "renamed"))
    assert feeder.machine.tallies[agents.AGENTS] == 1
    feeder.machine.check()


def test_sdk_lists_more_than_a_thousand_tokens(tmp_path):
    async def scenario(api):
        commands = [
            (None, access.CreateToken(f"t{number}", "0f" * 32, "some", policies=("unrestricted",)))
            for number in range(1_002)
        ]
        await api.member.submit(MEMBER, commands, time.monotonic() + 30)
        async with AsyncClient([f"http://127.0.0.1:{api.port}"], token=TOKEN) as client:
            assert len(await client.access.tokens()) == 1_002

    run(tmp_path, scenario)


@pytest.mark.slow
def test_login_at_a_member_that_is_behind(tmp_path, monkeypatch):
    async def scenario(api):
        api.cluster.cut("id-n1")
        user = access.PutUser("ann", "user", passwords.hashed("a long password"))
        await api.members["n2"].submit_own(user, time.monotonic() + 9)
        barrier = api.consensus.read_barrier

        async def catch_up(deadline, **options):
            api.cluster.heal("id-n1")
            return await barrier(deadline, **options)

        monkeypatch.setattr(api.consensus, "read_barrier", catch_up)
        assert (await api.post("/v1/login", {"user": "ann", "password": "a long password"})).status == 200

    run(tmp_path, scenario, names=["n1", "n2", "n3"])
