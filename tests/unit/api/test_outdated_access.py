"""Requests of all three APIs at a member that has missed a change of access, or is cut off."""

import asyncio
import time
from contextlib import asynccontextmanager

import msgspec
import pytest

from raftos.api.http import connection
from raftos.chunks.content import name_of
from raftos.errors import Denied, Unauthorized
from raftos.member.auth import authorizer
from raftos.member.health import cut_off
from raftos.member.policy import barriers
from raftos.rpc.registry import SERVICES
from raftos.security import keys
from raftos.state.domains import access, agents, tasks
from raftos.state.domains.tasks.owners import attempts_with_credentials
from tests.unit.api.harness import SECRET, Api
from tests.unit.api.restricted import Etcd, client_of, restricted_token, s3_request
from tests.unit.gateways.etcd_harness import text

KEY = {"key": text(b"a")}


@asynccontextmanager
async def cluster(folder):
    async with Api(folder, names=["n1", "n2", "n3"], keeps_files=True) as api, client_of(api) as admin:
        await api.hold_files()
        await admin.files.mkdir("/bucket")
        await admin.files.put("/bucket/a", b"x")
        yield api, admin


async def commit_elsewhere(api, command):
    """Cut the API's member off, and commit a command without it."""
    api.cluster.cut("id-n1")
    await api.members["n2"].submit_own(command, time.monotonic() + 5)


async def miss(api, command):
    """Commit a command that the API's member applies only with its next barrier or write."""
    read_barrier = api.consensus.read_barrier

    async def catch_up(deadline, **options):
        api.cluster.heal("id-n1")
        return await read_barrier(deadline, **options)

    await commit_elsewhere(api, command)
    await asyncio.sleep(authorizer.RECENT_BARRIER_S + 0.1)
    api.cluster._cut.clear()
    api.consensus.read_barrier = catch_up


def get(path):
    return lambda api, token: api.get(path, authorization=f"Bearer {token}")


def post(path, **fields):
    return lambda api, token: api.post(path, fields, authorization=f"Bearer {token}")


def s3(method, body=b""):
    return lambda api, token: s3_request(api, token, method, "/bucket/a", body)


def etcd(name, **fields):
    async def send(api, token):
        async with Etcd(api) as listener:
            return await listener.request(token, name, fields)

    return send


DATA_REQUESTS = {
    "put": post("/v1/kv/put", key="a", value="x"),
    "download": get("/v1/files/stat?path=/bucket/a"),
    "s3_put": s3("PUT", b"y"),
    "s3_get": s3("GET"),
    "etcd_put": etcd("kv/put", **KEY),
    "etcd_range": etcd("kv/range", **KEY),
    "etcd_reading_txn": etcd("kv/txn", success=[{"request_range": KEY}]),
}
REQUESTS = DATA_REQUESTS | {
    "snapshot": get("/v1/snapshot"),
    "transfer": post("/v1/leader/transfer"),
    "exec_elsewhere": post("/v1/exec", node="n2", argv=["true"]),
    "set_secret": post("/v1/secrets/set", name="a", value="x"),
    "chunk": lambda api, token: api.request(
        "PUT", f"/v1/chunks/{name_of(b'z').hex()}?group=1", b"z", {"authorization": f"Bearer {token}"}
    ),
    "export_keys": post("/v1/secrets/export_keys"),
}


@pytest.mark.parametrize("name", REQUESTS)
async def test_missed_revocation_is_enforced(tmp_path, name):
    async with cluster(tmp_path) as (api, admin):
        token = await admin.access.create_token("admin")
        await miss(api, access.RevokeToken(token.id))
        response = await REQUESTS[name](api, token.token)
        assert response.status == (403 if name.startswith("s3") else 401), response.body


@pytest.mark.parametrize("name", DATA_REQUESTS)
async def test_missed_grant_is_never_denied(tmp_path, name):
    async with cluster(tmp_path) as (api, admin):
        token = await restricted_token(admin, write=["kv:other"])
        await miss(api, access.SetPolicy("team", (), ("kv:a", "etcd:a", "files:/bucket/")))
        assert (await REQUESTS[name](api, token.token)).status in {200, 503}
        assert (await REQUESTS[name](api, token.token)).status == 200


async def test_listing_is_filtered_by_the_grants_after_its_barrier(tmp_path):
    async with cluster(tmp_path) as (api, admin):
        await admin.kv.put("old", "x")
        await admin.kv.put("new", "x")
        token = await restricted_token(admin, read=["kv:old"])
        await miss(api, access.SetPolicy("team", ("kv:new",)))
        listed = await get("/v1/kv/list")(api, token.token)
        assert [item["key"] for item in listed.json["items"]] == ["new"]


async def test_missed_revocation_of_an_invitation_reveals_no_secret(tmp_path):
    async with cluster(tmp_path) as (api, _):
        invitation = keys.invitation(SECRET, keys.PLAIN, int(time.time()) + 600)
        await miss(api, access.RevokeToken(invitation.id))
        join = post(
            "/v1/cluster/join",
            id="id-n4",
            name="n4",
            peer_address="127.0.0.1:4",
            endpoint="http://127.0.0.1:4",
        )
        assert (await join(api, invitation)).status == 401


@pytest.mark.parametrize("name", ["put", "download"])
async def test_missed_end_of_an_attempt_ends_its_credential(tmp_path, name):
    async with cluster(tmp_path) as (api, admin):
        task = await admin.tasks.submit(["true"], access="user")
        assignment = tasks.Assignment("worker", (tasks.task_of(task.id),), start=True)
        for command in (
            agents.Register(1, "w", "worker", level=api.machine.level),
            tasks.Assign(1, (assignment,)),
        ):
            await api.member.submit_own(command, time.monotonic() + 5)
        [running] = api.member.read_now(attempts_with_credentials)
        token = api.member.credentials.task_token(
            running.task, running.fencing_token, running.kept.origin.principal
        )
        assert (await REQUESTS[name](api, token)).status == 200
        await miss(api, tasks.Lose(1, "worker", ((running.task, running.attempt),)))
        assert (await REQUESTS[name](api, token)).status == 401


async def test_batch_after_a_missed_change_is_applied_once_and_in_order(tmp_path):
    async with cluster(tmp_path) as (api, admin):
        token = await admin.access.create_token("user", policies=["unrestricted"])
        async with client_of(api, token.token) as client:
            await miss(api, access.SetPolicy("unrelated"))
            assert await asyncio.gather(*(client.kv.increment("a") for _ in range(3))) == [1, 2, 3]
            await miss(api, access.RevokeToken(token.id))
            with pytest.raises(Unauthorized):
                await client.kv.increment("a")
        assert (await admin.kv.get("a")).value == b"3"


async def test_denial_is_marked_only_if_it_is_unconfirmed(tmp_path):
    async with cluster(tmp_path) as (api, admin):
        token = await restricted_token(admin, write=["kv:other"])
        assert "unconfirmed" not in (await REQUESTS["put"](api, token.token)).json["error"]
        api.cluster.cut("id-n1")
        error = (await REQUESTS["put"](api, token.token)).json["error"]
        assert error["code"] == Denied.code
        assert error["unconfirmed"] is True
        assert error["retryable"] is False
        await asyncio.sleep(cut_off.LASTING_S)
        stale = await get("/v1/kv/get?key=a&consistency=stale")(api, token.token)
        assert stale.json["error"]["unconfirmed"] is True
        assert "connection" not in stale.headers


async def test_only_unavailable_responses_close_a_connection_and_only_after_two_seconds(tmp_path):
    async with cluster(tmp_path) as (api, admin):
        token = (await admin.access.create_token("admin")).token
        await asyncio.sleep(connection.MIN_DISMISSED_AGE_S)
        api.member.cut_off.observe()
        api.cluster.cut("id-n1")
        assert "connection" not in (await REQUESTS["put"](api, token)).headers
        await asyncio.sleep(cut_off.LASTING_S)
        assert "connection" not in (await api.get("/v1/kv/list?consistency=stale")).headers
        for name in ("put", "download", "s3_get"):
            await asyncio.sleep(connection.MIN_DISMISSED_AGE_S + 0.1)
            response = await REQUESTS[name](api, token)
            assert response.status == 503
            assert response.headers["connection"] == "close"


async def test_client_that_can_leave_keeps_its_connection(tmp_path):
    async with cluster(tmp_path) as (api, _):
        await asyncio.sleep(connection.MIN_DISMISSED_AGE_S)
        api.member.cut_off.observe()
        api.cluster.cut("id-n1")
        await api.get("/v1/kv/list")
        await asyncio.sleep(cut_off.LASTING_S)
        response = await api.request("GET", "/v1/kv/list", headers={"raftos-leave": "?"})
        assert response.status == 503
        assert response.headers["raftos-leave"] == "yes"
        assert "connection" not in response.headers


async def test_joining_member_supplies_no_old_time(tmp_path):
    async with Api(tmp_path) as api:
        api.member.config = msgspec.structs.replace(api.member.config, joined=True)
        api.consensus.behind_ms = 20 * 60_000
        assert "raftos-time" not in (await api.get("/readyz")).headers
        async with client_of(api) as client:
            await client.kv.put("a", "x")
        await api.member.authorizer.catch_up(time.monotonic() + 5)
        assert "raftos-time" in (await api.get("/readyz")).headers


def test_every_exemption_from_the_barrier_names_an_rpc():
    names = {verb.name for verbs in SERVICES.values() for verb in verbs}
    exempt = barriers.WITHOUT_QUORUM | barriers.ON_OWN_NODE | barriers.READS | barriers.CHECKED_LATER
    assert exempt - names == set()
