"""What access policies allow, how they change, and verified chat senders."""

import asyncio
import random
import re
import time
from contextlib import AsyncExitStack

import pytest

from raftos.errors import Conflict, Denied, InvalidInput, NotFound, RateLimited
from raftos.member.policy.rate import RateLimiter
from raftos.member.policy.rules import Request
from raftos.member.policy.table import REQUESTS
from raftos.rpc.base import Identity
from raftos.state.domains.access import Origin, SetDefaultPolicy, SetPolicy
from raftos.state.domains.access.grants import Grants, compile_grants, parse_resource
from raftos.state.domains.table import OFFERED
from raftos.state.domains.tasks import Spec, Submit
from tests.unit.api.harness import Api
from tests.unit.api.policy_cases import base64
from tests.unit.api.restricted import Etcd, client_of, restricted_token, run, s3_request
from tests.unit.api.watcher import Watcher


@pytest.mark.parametrize(
    ("grants", "inside", "outside"),
    [
        (["kv:a", "kv:ab"], "kv:ac", "kv:b"),
        (["kv:"], "kv:lock/a", "secret:a"),
        (["files:/a"], "files:/a/b", "files:/ab"),
        (["files:/a/"], "files:/a", "files:/"),
        (["files:/"], "files:/a", "kv:/a"),
        (["files:/home/{user}"], "files:/home/a*/x", "files:/home/ab"),
        (["chat:{user}"], "chat:a*", "chat:ab"),
        (["chat:a"], "chat:a", "chat:ab"),
        (["chat:a*"], "chat:ab", "chat:b"),
        (["etcd:\u00e9"], "etcd:\u00e9a", "etcd:\u00e8"),
    ],
)
def test_grant_matching(grants, inside, outside):
    compiled = Grants(restricted=True, read=compile_grants(grants, "a*"))
    assert compiled.allows("read", *parse_resource(inside))
    assert not compiled.allows("write", *parse_resource(inside))
    assert not compiled.allows("read", *parse_resource(outside))


@pytest.mark.parametrize(
    "grant",
    [
        "",
        "kv",
        "keys:a",
        "kv:a/*",
        "kv:{name}",
        "kv:a\r",
        "files:a",
        "files:/a/../b",
        "files://",
        "chat:",
        "tasks:a",
    ],
)
def test_malformed_grant_is_rejected(grant):
    with pytest.raises(InvalidInput):
        SetPolicy("team", write=(grant,)).validate()


def test_policy_life_cycle(tmp_path):
    async def scenario(api, admin):
        access = admin.access
        with pytest.raises(NotFound):
            await access.create_token("user", policies=["team"])
        assert not await access.tokens()
        token = await restricted_token(admin, write=["kv:{user}/"], read=["kv:shared/", "secret:db"])
        async with client_of(api, token.token) as bot:
            await bot.kv.put("bot/a", "1")
            with pytest.raises(Denied, match="write 'kv:shared/a'"):
                await bot.kv.put("shared/a", "1")
            with pytest.raises(Denied, match="write tasks"):
                await bot.tasks.submit(["true"])
            with pytest.raises(Conflict):
                await access.remove_policy("team")
            await access.detach_policy("team", f"token:{token.id}")
            with pytest.raises(Denied):
                await bot.kv.get("bot/a")
            await access.attach_policy("unrestricted", f"token:{token.id}")
            await bot.kv.put("shared/a", "1")
        await access.revoke_token(token.id)
        await access.put_user("ann", "operator")
        await access.attach_policy("team", "user:ann")
        assert await access.check("user:ann", "write", "kv:any")
        assert await access.check("user:ann", "read", "secret:db")
        await access.remove_user("ann")
        await access.put_user("ann", "user")
        assert not await access.check("user:ann", "read", "secret:db")
        await access.set_default_policy("team")
        assert not await access.check("user:ann", "write", "kv:any")
        await access.set_default_policy("unrestricted")
        await access.remove_policy("team")

    run(tmp_path, scenario)


def test_lists_are_filtered_before_the_limit(tmp_path):
    async def scenario(api, admin):
        grants = ["kv:b", "kv:d", "chat:b", "chat:d", "files:/top/b", "files:/top/d"]
        token = (await restricted_token(admin, read=grants)).token
        for name in "abcde":
            await admin.kv.put(name, "1")
            await admin.chat.create(name)
            await admin.chat.send(name, "word", sender="x")
            await admin.files.put(f"/top/{name}", b"1")

        async def page(target, field, cursor):
            found = (await api.get(f"/v1/{target}", authorization=f"Bearer {token}")).json
            return [each[field] for each in found["items"]], found[cursor]

        first, cursor = await page("kv/list?limit=1", "key", "cursor")
        assert first == ["b"]
        assert await page(f"kv/list?limit=1&cursor={cursor}", "key", "cursor") == (["d"], None)
        assert await page("chat/rooms?limit=2", "room", "cursor") == (["b", "d"], None)
        assert await page("files/list?path=/top&limit=2", "name", "next") == (["b", "d"], None)
        assert await page("files/list", "size_bytes", "next") == ([2], None)
        assert await page("files/walk?limit=2", "name", "more") == (["top/b", "top/d"], False)
        assert await page("chat/search?text=word&limit=2", "room", "more") == (["d", "b"], False)
        for indexing in await api.member.reads.due(api.consensus.cluster_time_ms()):
            await api.member.submit_own(indexing, time.monotonic() + 30)
        assert await page("chat/search?text=word&limit=2", "room", "more") == (["d", "b"], False)

    run(tmp_path, scenario)


def test_restricted_sdk_uploads_whole_files(tmp_path):
    async def scenario(api, admin):
        async with client_of(api, (await restricted_token(admin, write=["files:/own"])).token) as bot:
            for version, size in enumerate([10, 0, 5 * 2**20]):
                content = random.Random(size).randbytes(size)
                await admin.files.put("/other", content)
                assert (await bot.files.put("/own/a b", content, expect_version=version)).sent_bytes == size
                assert await bot.files.cat("/own/a b") == content
                with pytest.raises(Conflict):
                    await bot.files.put("/own/a b", content, expect_version=version)
                with pytest.raises(Denied, match="write 'files:/other'"):
                    await bot.files.put("/other", content)

    run(tmp_path, scenario)


def test_restricted_sync_keeps_attributes(tmp_path):
    (local := tmp_path / "local").mkdir()
    (local / "f").write_text("f")
    (local / "f").chmod(0o710)

    async def scenario(api, admin):
        async with client_of(api, (await restricted_token(admin, write=["files:/own"])).token) as bot:
            assert [(await bot.files.sync(local, "/own")).sent for _ in range(2)] == [1, 0]
            await bot.files.sync(tmp_path / "back", "/own", down=True)

    run(tmp_path, scenario)
    assert (tmp_path / "back/f").stat().st_mode & 0o777 == 0o710


def test_s3_works_with_a_grant_below_the_bucket(tmp_path):
    async def scenario(api, admin):
        token = (await restricted_token(admin, write=["files:/bucket/own"])).token
        await admin.files.put("/bucket/own/a", b"1")
        duplicate = await api.request(
            "PUT", "/v1/files/content/bucket/own/a", b"1", {"authorization": f"Bearer {token}"}
        )
        assert duplicate.json["sent_bytes"] == 1

        async def send(method, query="", body=b""):
            response = await s3_request(api, token, method, f"/bucket/own/a{query}", body)
            assert response.status < 300, response.body
            return response

        await send("DELETE")
        await send("PUT", body=b"2")
        upload = (
            "?uploadId=" + re.findall("<UploadId>(.*?)<", (await send("POST", "?uploads")).body.decode())[0]
        )
        etag = (await send("PUT", f"{upload}&partNumber=1", b"3")).headers["etag"]
        await send("GET", upload)
        part = f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
        await send("POST", upload, f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>".encode())
        assert (await send("GET", "?partNumber=1")).body == b"3"

    run(tmp_path, scenario)


def test_streams_are_filtered_and_end_with_a_grant(tmp_path):
    async def scenario(api, admin):
        token = (await restricted_token(admin, write=["kv:own/", "etcd:own/", "tasks"])).token
        assert (
            await api.get("/v1/events?topic=kv&prefix=other", authorization=f"Bearer {token}")
        ).status == 403
        watch = {"create_request": {"key": base64("own/"), "range_end": base64("own0")}}
        async with (
            asyncio.timeout(30),
            client_of(api, token) as bot,
            Watcher(api) as everything,
            Watcher(api, token=token) as watcher,
            Etcd(api) as etcd,
            etcd.stream(token, "watch", watch) as peer,
        ):
            await everything.until("bookmark")
            await watcher.until("bookmark")
            await peer.reader.readuntil(b"created")
            await admin.kv.put("other", "1")
            await admin.kv.put("own/a", "1")
            assert (await watcher.until("kv.written"))[-1].data["key"] == "own/a"
            await admin.tasks.submit(["true"])
            task = (await bot.tasks.submit(["true"])).id
            assert (await watcher.until("tasks.submitted"))[-1].data["id"] == task
            assert (await bot.tasks.show(task)).owner == "bot"
            assert (await api.get("/v1/tasks/summary", authorization=f"Bearer {token}")).json["states"][
                "pending"
            ] == 1
            await etcd.request(token, "lease/grant", {"ID": 1, "TTL": 60})
            await etcd.request(token, "kv/put", {"key": base64("own/a"), "lease": 1})
            await peer.reader.readuntil(base64("own/a").encode())
            await admin.access.set_policy("team")
            await admin.kv.put("own/a", "2")
            *before, end = await watcher.until("end")
            assert end.data["error"]["code"] == "denied"
            assert {each.kind for each in before} <= {"bookmark"}
            await peer.reader.readuntil(b"\r\n0\r\n\r\n")

    run(tmp_path, scenario)


def test_rate_is_shared_by_all_apis(tmp_path):
    async def scenario(api, admin):
        api.member.rate_limiter = RateLimiter(clock=lambda: 0.0)
        token = (await restricted_token(admin, write=["kv:"], rate=2)).token
        puts = [
            await api.post("/v1/kv/put", {"key": "a", "value": "1"}, authorization=f"Bearer {token}")
            for _ in range(3)
        ]
        assert [each.status for each in puts] == [200, 200, 429]
        async with Etcd(api) as etcd:
            others = [await s3_request(api, token, "GET", "/"), await etcd.request(token, "lease/leases", {})]
        assert {(each.status, each.headers["retry-after"]) for each in [puts[2], *others]} == {(429, "1")}
        api.member.rate_limiter = RateLimiter()
        await admin.access.set_policy("team", write=["kv:"], rate=20)
        async with client_of(api, token) as bot:  # The SDK waits and retries.
            await asyncio.gather(*(bot.kv.put("b", "1") for _ in range(22)))
            assert (await bot.kv.put("b", "1")).version == 23

    run(tmp_path, scenario)


def test_batch_overdraws_only_its_own_bucket():
    now_s = 0.0
    limiter = RateLimiter(lambda: now_s)
    ann, bob = (Identity(name, "user", principal=name, grants=Grants(rate=10)) for name in ("ann", "bob"))
    limiter.charge(ann, 30)
    limiter.admit(bob)
    with pytest.raises(RateLimited) as error:
        limiter.admit(ann)
    assert error.value.retry_after_s == 3
    now_s = 2.2
    limiter.admit(ann)


def test_chat_names_cannot_be_forged(tmp_path):
    async def scenario(api, admin):
        first, second = [await admin.access.create_token("user", policies=["unrestricted"]) for _ in range(2)]
        await admin.chat.create("room")
        await api.post("/v1/chat/post", {"room": "room", "sender": "ann", "login": "ann", "text": "a"})
        async with client_of(api, first.token) as one, client_of(api, second.token) as other:
            name = (await one.access.whoami()).name
            for text in "bc":
                await one.chat.send("room", text, sender="ann")
            with pytest.raises(Denied):
                await other.chat.edit("room", 2, "x", sender=name)
            await one.beacons.announce("chat/room", "ann", ttl_s=60)
        assert [each.name for each in api.member.beacons.listed("chat/room")] == [name]
        await admin.chat.edit("room", 3, "x", sender=name)
        shown = [each.sender + each.attribution async for each in admin.chat.history("room")]
        assert shown == ["ann (via admin)", name, f"{name} (via admin)"]

    run(tmp_path, scenario)


def test_token_with_a_users_name_gains_nothing_of_the_user(tmp_path):
    async def scenario(api, admin):
        async def own(command):
            await api.member.submit_own(command, time.monotonic() + 5)

        await admin.access.create_token("user", policies=["unrestricted"], name="early")
        await admin.access.put_user("early", "user")
        await admin.access.put_user("ann", "user")
        await own(SetPolicy("home", write=("kv:{user}/", "secret:{user}/", "files:/home/{user}", "tasks")))
        await own(SetDefaultPolicy("home"))
        await admin.kv.put("ann/key", "private")
        await own(Submit(Spec(("true",)), owner="ann"))
        await own(Submit(Spec(("true",)), owner="ann", origin=Origin("user:ann")))
        tasks = [each["id"] for each in (await api.get("/v1/tasks/list")).json["items"]]
        assert len(tasks) == 2
        token = await admin.access.create_token("user", policies=["home"], name="ann")
        async with client_of(api, token.token) as namesake:
            assert (await namesake.access.whoami()).name == "ann"
            for task in tasks:
                with pytest.raises((Denied, NotFound)):
                    await namesake.tasks.cancel(task)
            for is_removed in (False, True):
                if is_removed:
                    await admin.access.remove_user("ann")
                with pytest.raises(Denied):
                    await namesake.kv.get("ann/key")
                with pytest.raises(Denied):
                    await namesake.secrets.get("ann/password")
                with pytest.raises(Denied):
                    await namesake.files.mkdir("/home/ann/x")
        await admin.access.create_token("user", policies=["home"], name="bob")
        with pytest.raises(Conflict):  # The user would take over the token's home.
            await admin.access.put_user("bob", "user")

    run(tmp_path, scenario)


def test_every_write_of_a_batch_is_checked(tmp_path):
    async def scenario(api, admin):
        token = await restricted_token(admin, write=["kv:own/"])
        async with client_of(api, token.token) as bot:
            puts = (bot.kv.put(key, "1") for key in ("own/a", "other", "own/b", "lock/a"))
            outcomes = await asyncio.gather(*puts, return_exceptions=True)
        assert [isinstance(each, Denied) for each in outcomes] == [False, True, False, True]

    run(tmp_path, scenario)


def test_simple_commands_need_none_of_the_checks_they_skip():
    simple = {OFFERED[name]: request for name, request in REQUESTS.items() if request.simple}
    assert simple
    for kind, request in simple.items():
        assert request == Request(request.role, request.rule, sign=request.sign, simple=True)
        assert not {"origin", "spec"}.intersection(kind.__struct_fields__)
    for name, request in REQUESTS.items():
        if request.simple_if:
            audit = {"audited": request.audited, "subject": request.subject}
            assert request == Request(request.role, request.rule, simple_if=request.simple_if, **audit)
            assert not {"origin", "spec"}.intersection(OFFERED[name].__struct_fields__)


async def test_revocation_is_saved_before_it_is_acknowledged(tmp_path):
    """Without the file store, whose background reads would save the state too."""
    async with Api(tmp_path) as api, client_of(api) as admin:
        machine, token = (
            api.member.machine,
            await admin.access.create_token("user", policies=["unrestricted"]),
        )
        machine.write_behind = True
        await admin.kv.put("a", "1")
        before = machine.applied_index
        assert machine.saved_index < before
        await admin.access.revoke_token(token.id)
        assert machine.saved_index > before


def test_removed_grant_denies_only_the_watches_that_it_covered(tmp_path):
    endings = {
        "topic=kv&prefix=own/": "not_ready",
        "topic=chat&subject=room": "not_ready",
        "topic=files&prefix=/own": "not_ready",
        "topic=tasks": "not_ready",
        "topic=kv&subject=old/a": "denied",
        "topic=kv&prefix=o": "denied",
        "topic=files.moved&prefix=/old/a": "denied",
    }

    async def scenario(api, admin):
        removed = ["kv:old/", "files:/old"]
        token = (await restricted_token(admin, read=["kv:own/", "chat:room", "files:/own", *removed])).token
        async with AsyncExitStack() as stack:
            watchers = {
                each: await stack.enter_async_context(Watcher(api, each, token=token)) for each in endings
            }
            for watcher in watchers.values():
                await watcher.until("bookmark")
            await admin.access.update_policy("team", remove=removed)
            await admin.kv.put("old/a", "hidden")
            for parameters, watcher in watchers.items():
                *before, end = await watcher.until("end")
                assert end.data["error"]["code"] == endings[parameters], parameters
                assert {each.kind for each in before} <= {"bookmark"}

    run(tmp_path, scenario)
