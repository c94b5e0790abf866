"""A disabled user's credentials are rejected, and none of its work starts, until it is enabled."""

import math

import pytest

from raftos.errors import Conflict, NotFound, Unauthorized
from raftos.member.policy.roles import LAUNCHER
from raftos.security import keys
from raftos.state.domains import agents, tasks
from raftos.state.domains.access import CreateToken, Origin
from tests.unit.api.restricted import Etcd, client_of, run, s3_request
from tests.unit.api.watcher import Watcher


async def log_in_ann(api, admin, role="user"):
    await admin.access.put_user("ann", role, policies=None if role == "admin" else ["unrestricted"])
    token = keys.mint(keys.PLAIN)
    await api.member.submit_own(CreateToken(token.id, keys.hashed(token), "ann", user="ann"), math.inf)
    return str(token)


def test_every_credential_is_rejected_until_the_user_is_enabled(tmp_path):
    async def scenario(api, admin):
        login = await log_in_ann(api, admin)
        async with client_of(api, login) as ann, Etcd(api) as etcd, Watcher(api, token=login) as watcher:
            personal = await ann.access.create_personal_token("user")
            rotated = await ann.access.rotate_token(personal.id, overlap_s="1h", personal=True)
            session = (await api.post("/v1/login/enter", {"code": await ann.access.code()})).json["token"]
            stored = [login, personal.token, rotated.token, session]
            jwt = (await ann.access.jwt()).jwt

            async def accepted():
                responses = [await s3_request(api, each, "GET", "/") for each in stored]
                for each in (*stored, jwt):
                    put = {"key": "a", "value": "1"}
                    responses.append(await api.post("/v1/kv/put", put, authorization=f"Bearer {each}"))
                    responses.append(await etcd.request(each, "kv/range", {"key": "YQ=="}))
                by_certificate = api.member.credentials.of_token(personal.id) is not None
                return {by_certificate, *(each.status == 200 for each in responses)}

            assert await accepted() == {True}
            await admin.access.disable_user("ann")
            assert await accepted() == {False}
            assert (await watcher.until("end"))[-1].data["error"]["code"] == "unauthorized"
            await admin.access.enable_user("ann")
            assert await accepted() == {True}

    run(tmp_path, scenario)


@pytest.mark.slow
def test_password_is_rejected(tmp_path):
    async def scenario(api, admin):
        await admin.access.put_user("ann", "user", password="password")
        await admin.access.disable_user("ann")
        with pytest.raises(Unauthorized):
            await admin.access.login("ann", "password")
        assert not await admin.access.tokens()
        await admin.access.enable_user("ann")
        await admin.access.login("ann", "password")

    run(tmp_path, scenario)


@pytest.mark.parametrize("has_own_token", [True, False])
def test_running_job_can_only_store_its_results_and_nothing_starts(tmp_path, has_own_token):
    async def scenario(api, admin):
        async def start(name):
            assignment = tasks.Assignment("a", (tasks.task_of(name),), start=True)
            await api.member.submit_own(tasks.Assign(1, (assignment,)), math.inf)

        async with client_of(api, await log_in_ann(api, admin)) as ann:
            await ann.triggers.add("daily", ["true"], cron="@daily")
        await api.member.submit_own(agents.Register(1, "a", "a", labels={agents.ISOLATED: "yes"}), math.inf)
        job = tasks.Spec(
            ("launch", f"/.jobs/ann/staged/{'a' * 64}"), access="user", launcher_token=has_own_token
        )
        for _ in range(2):
            await api.member.submit_own(tasks.Submit(job, owner="ann", origin=Origin("user:ann")), math.inf)
        running, queued = (await admin.access.dependents(user="ann")).tasks
        await start(running)
        credentials = api.member.credentials
        task = tasks.task_of(running)
        attempt = (task, credentials.find_task(task, False).fencing_token, "user:ann")
        program = credentials.task_token(*attempt)

        await admin.access.disable_user("ann")
        assert (await api.get("/v1/kv/list", authorization=f"Bearer {program}")).status in {401, 403}
        launcher = credentials.identify(credentials.task_token(*attempt, launcher=has_own_token))
        assert launcher.launcher_permissions == LAUNCHER
        await start(queued)
        assert (await admin.tasks.show(running)).state == "running"
        assert (await admin.tasks.show(queued)).state == "cancelled"
        assert (await admin.triggers.show("daily")).state == "suspended"

        await admin.access.enable_user("ann")
        assert (await api.get("/v1/kv/list", authorization=f"Bearer {program}")).status == 200
        assert (await admin.triggers.show("daily")).state == "active"
        await admin.tasks.retry(queued)
        assert (await admin.tasks.show(queued)).state == "pending"

    run(tmp_path, scenario)


def test_state_outlasts_a_change_but_not_a_removal(tmp_path):
    async def scenario(api, admin):
        async with client_of(api, await log_in_ann(api, admin, "admin")) as ann:
            with pytest.raises(Conflict):
                await ann.access.disable_user("ann")
        await admin.access.disable_user("ann")
        assert (await admin.access.put_user("ann", "viewer")).is_disabled
        await admin.access.remove_user("ann")
        for change in (admin.access.disable_user, admin.access.enable_user):
            with pytest.raises(NotFound):
                await change("ann")
        assert not (await admin.access.put_user("ann", "viewer")).is_disabled

    run(tmp_path, scenario)
