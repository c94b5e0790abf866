"""A token gets a new secret, and everything that came from the old one ends with the overlap."""

import asyncio
import os
import sys
from pathlib import Path

import pytest

from raftos.errors import Conflict, Denied, InvalidInput, LimitReached, NotFound, Unauthorized
from raftos.host.home import Home
from raftos.member.health.reports import Machines
from raftos.rpc.agents import HeartbeatResponse
from raftos.security import keys
from raftos.state.domains import agents
from raftos.state.domains.access import MAX_DERIVED, MAX_REPLACED, TOKENS
from tests.unit.api.credentials import agreed, expire, user, works
from tests.unit.api.harness import advancing
from tests.unit.api.restricted import client_of, run, s3_request


async def session_of(api, client):
    return (await api.post("/v1/login/enter", {"code": await client.access.code()})).json["token"]


async def probe_of(api, token):
    """Return a function that gives the set of results for the token and what is derived from it."""
    async with client_of(api, token) as client:
        bearers = [token, (await client.access.jwt(ttl_s="1d")).jwt, await session_of(api, client)]

    async def probe():
        signed = await s3_request(api, token, "GET", "/")
        return {signed.status == 200, *[await works(api, each) for each in bearers]}

    return probe


@pytest.mark.parametrize("overlap", [0, "1h"])
def test_old_secrets_end_with_the_overlap(tmp_path, monkeypatch, overlap):
    advance = advancing(monkeypatch)

    async def scenario(api, admin):
        first = await admin.access.create_token("user", policies=["unrestricted"], name="app")
        old = [await probe_of(api, first.token)]
        second = await admin.access.rotate_token(first.id, overlap_s="1h")
        old += [await probe_of(api, each.token) for each in (first, second)]
        third = await admin.access.rotate_token(keys.read(second.token).id, overlap_s=overlap)
        new = await probe_of(api, third.token)
        assert (
            [each.id for each in await admin.access.tokens() if not each.expires_ms]
            == [third.id]
            == [first.id]
        )
        assert [await each() for each in old] == [{bool(overlap)}] * 3
        api.machine.check()
        if overlap:
            advance(days=0.1)
            assert [await each() for each in old] == [{False}] * 3
            await expire(api)
            assert [await each() for each in old] == [{False}] * 3
        assert await new() == {True}
        async with client_of(api, third.token) as client:
            await client.access.logout()
        assert await new() == {False}
        assert api.machine.tallies[TOKENS] == 0

    run(tmp_path, scenario)


def test_token_keeps_its_work_and_gets_its_lifetime_again(tmp_path, monkeypatch):
    advance = advancing(monkeypatch)

    async def scenario(api, admin):
        first = await admin.access.create_token("user", name="app", ttl_s="2d", policies=["personal"])
        async with client_of(api, first.token) as old:
            await old.secrets.set("app/key", "value")
            await old.services.run("app--db", ["true"], volumes=["data"])
            task = await old.tasks.submit(["true"], key="once")
            advance(days=1)
            second = await admin.access.rotate_token(first.id, overlap_s="30d")
            assert (await old.access.whoami()).expires_ms == first.expires_ms
            await old.access.logout()
        assert not await works(api, first.token)
        advance(days=1.5)
        async with client_of(api, second.token) as new:
            for _ in range(MAX_DERIVED + 1):
                await session_of(api, new)
            await new.secrets.get("app/key")
            await new.services.stop("app--db")
            assert (await new.tasks.submit(["true"], key="once")).id == task.id
        assert len(await admin.volumes.list()) == 1
        advance(days=1)
        with pytest.raises(NotFound):
            await admin.access.rotate_token(first.id, overlap_s=0)
        await expire(api)
        assert api.machine.tallies[TOKENS] == 0

    run(tmp_path, scenario)


def test_rotation_needs_the_rights_of_creation(tmp_path):
    async def scenario(api, admin):
        async with user(api, admin, "ann") as ann, user(api, admin, "bob") as bob:
            [login] = await ann.access.personal_tokens()
            own = await ann.access.create_personal_token("user")
            for made in (
                own,
                await admin.access.create_token("user", policies=["unrestricted"]),
                await admin.access.create_token("admin"),
            ):
                async with client_of(api, made.token) as leaked:
                    for personal in (False, True):
                        with pytest.raises((Denied, NotFound)):
                            await leaked.access.rotate_token(made.id, overlap_s=0, personal=personal)
            for client, token, error in (
                (bob, own, NotFound),
                (admin, own, Conflict),
                (ann, login, Conflict),
            ):
                with pytest.raises(error):
                    await client.access.rotate_token(token.id, overlap_s=0, personal=client is not admin)
            with pytest.raises(InvalidInput):
                await ann.access.rotate_token(own.id, overlap_s=-1, personal=True)
            rotated = await ann.access.rotate_token(own.id, overlap_s=0, personal=True)
            await admin.access.put_user("ann", "admin")
            who = api.member.credentials.identify(rotated.token)
            assert who.principal == "user:ann"
            assert who.role == "user"
            assert who.is_personal is True
        await admin.access.remove_user("ann")
        assert not await works(api, rotated.token)
        api.machine.check()

    run(tmp_path, scenario)


def test_repeated_rotation_keeps_the_secret_in_use(tmp_path):
    async def scenario(api, admin):
        first = await admin.access.create_token("user", policies=["unrestricted"])
        for _ in range(MAX_REPLACED):
            await admin.access.rotate_token(first.id, overlap_s="1h")
        with pytest.raises(LimitReached):
            await admin.access.rotate_token(first.id, overlap_s="1h")
        assert await works(api, first.token)
        assert await works(api, (await admin.access.rotate_token(first.id, overlap_s=0)).token)

    run(tmp_path, scenario)


def test_listed_old_secrets_can_be_revoked_one_at_a_time(tmp_path):
    async def scenario(api, admin):
        made = [await admin.access.create_token("user", policies=["unrestricted"])]
        made += [await admin.access.rotate_token(made[0].id, overlap_s=f"{hours}h") for hours in range(1, 6)]
        for ended in range(1, len(made)):
            (listed,) = await admin.access.tokens()
            assert len(listed.old_secrets) == len(made) - ended
            await admin.access.revoke_token(listed.old_secrets[0])
            valid = [await works(api, each.token) for each in made]
            assert valid == [False] * ended + [True] * (len(made) - ended)

    run(tmp_path, scenario)


def test_open_watch_ends_with_the_overlap(tmp_path):
    async def scenario(api, admin):
        made = await admin.access.create_token("user", policies=["unrestricted"])
        async with client_of(api, made.token) as client, client.kv.watch("a") as watch:
            await admin.access.rotate_token(made.id, overlap_s=0.4)
            with pytest.raises(Unauthorized):
                await asyncio.wait_for(anext(watch), 20)

    run(tmp_path, scenario)


async def enroll(api, bearer, agent="a", **more):
    return (
        await api.post("/v1/agents/enroll", {"id": agent, **more}, authorization=f"Bearer {bearer}")
    ).json.get("token")


def test_rotation_gives_nodes_no_further_credentials(tmp_path):
    async def scenario(api, admin):
        made = await admin.access.create_token("agent", uses=1)
        rotated = await admin.access.rotate_token(made.id, overlap_s="1h")
        own = await enroll(api, rotated.token)
        assert [await enroll(api, each.token, "b") for each in (made, rotated)] == [None, None]
        new = (await admin.access.rotate_token(keys.read(own).id, overlap_s="1h")).token
        assert [await enroll(api, each, token=each) for each in (own, new)] == [None, new]

    run(tmp_path, scenario)


def test_join_token_cannot_revoke_an_agents_credential(tmp_path):
    async def scenario(api, admin):
        joining = (await admin.access.create_token("agent")).token
        own = await enroll(api, joining)
        await agreed(api, agents.Register(1, "a", "worker"))
        await agreed(api, agents.Mark(1, "worker", "down"))
        others = [await enroll(api, joining)]
        for _ in range(2):
            others.append(await enroll(api, joining, token=others[-1]))
        assert [await works(api, each) for each in (own, *others)] == [True, False, True, True]

    run(tmp_path, scenario)


async def introduce(api, token):
    """Send an agent's first heartbeat, and return the HTTP status."""

    async def lead(syncs, _via):
        return [HeartbeatResponse() for _ in syncs]

    api.member.agent_relay.led_by(lead, Machines)
    sync = {"agent": "a", "about": {"name": "worker"}}
    return (await api.post("/v1/agents/sync", sync, authorization=f"Bearer {token}")).status


@pytest.mark.parametrize("enrolls_again", [False, True])
def test_returning_agent_ends_later_claims_to_its_id(tmp_path, enrolls_again):
    async def scenario(api, admin):
        joining = (await admin.access.create_token("agent")).token
        await enroll(api, joining)
        await agreed(api, agents.Register(1, "a", "worker"))
        await agreed(api, agents.Mark(1, "worker", "down"))
        own = [await enroll(api, joining)]  # As after a rotation of the cluster secret.
        own.append(await enroll(api, joining, token=own[0]))
        others = [await enroll(api, joining)]
        others.append(await enroll(api, joining, token=others[0]))
        assert [await introduce(api, each) for each in others] == [200, 200]
        if enrolls_again:
            own = [await enroll(api, joining, token=own[1]), own[1]]
        else:
            assert await introduce(api, own[0]) == 200
        assert [await introduce(api, each) for each in (*others, *own)] == [401, 401, 200, 200]

    run(tmp_path, scenario)


@pytest.mark.parametrize("joins", [False, True])
def test_agent_that_restarts_during_the_overlap_takes_its_new_secret(tmp_path, joins):
    home = Home(tmp_path / "agent")

    async def scenario(api, admin):
        async def start(token):
            where = ("--join" if joins else "--endpoint", f"http://127.0.0.1:{api.port}")
            process = await asyncio.create_subprocess_exec(
                Path(sys.executable).with_name("raftos"),
                *("start", "--agent", "--prepare", "--data-dir", home.folder, *where),
                env={**os.environ, "RAFTOS_TOKEN": token.token},
            )
            assert await process.wait() == 0
            return home.agent().token

        own = await start(await admin.access.create_token("agent"))
        assert await start(await admin.access.create_token("agent")) == own
        new = await admin.access.rotate_token(keys.read(own).id, overlap_s="1h")
        assert await start(new) == new.token

    run(tmp_path, scenario)
