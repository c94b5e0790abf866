"""What a user with the policy `personal` can do with files."""

import asyncio
from functools import partial
from hashlib import sha256

import pytest
from msgspec.structs import replace

from raftos.errors import Conflict, Denied, NotReady, OutcomeUnknown
from raftos.state.domains import files
from tests.unit.api.credentials import personal
from tests.unit.api.monitoring import requests_served
from tests.unit.api.policy_checks import send
from tests.unit.api.restricted import client_of, run, s3_request


@pytest.mark.slow
def test_sync_batches_small_files(tmp_path):
    (tree := tmp_path / "tree").mkdir()
    contents = {f"{number}": b"%d" % number * (number % 3) for number in range(200)} | {"edge": bytes(65_536)}
    for name, content in contents.items():
        (tree / name).write_bytes(content)
    (tree / "1").chmod(0o750)

    async def scenario(api, admin):
        async with client_of(api, await personal(admin)) as ann:
            before = await requests_served(api)
            assert (await ann.files.sync(tree, "/home/ann/tree")).sent == len(contents)
            assert await requests_served(api) - before <= 0.3 * len(contents)
            again = await ann.files.sync(tree, "/home/ann/tree")
            assert again.sent == 0
            assert again.updated == 0
            for name in ("0", "1", "edge"):
                assert (await api.get(f"/v1/files/content/home/ann/tree/{name}")).body == contents[name]
            assert [each.author for each in await ann.files.log("/home/ann/tree/1")] == ["ann"]

    run(tmp_path, scenario)


def test_member_commits_a_batch_as_one_bundle(tmp_path):
    async def scenario(api, _admin):
        items = [
            {"path": f"/d/{number}", "content": "x", "sha256": sha256(b"x").hexdigest()}
            for number in range(50)
        ]
        response = await api.post("/v1/files/put_many", {"files": items})
        assert response.json["items"] == [{"version": 1}] * 50
        assert b"".join(api.cluster.entries).count(b"files.commit_many") == 1

    run(tmp_path, scenario)


def test_each_file_of_a_batch_has_its_own_result(tmp_path):
    async def scenario(api, admin):
        async with client_of(api, await personal(admin)) as ann:
            await ann.files.put("/home/ann/old", b"1")
            for path, error in (("/home/ann/old", Conflict), ("/home/bob/a", Denied)):
                puts = ann.files.put(path, b"2", expect_version=0), ann.files.put("/home/ann/new", b"3")
                failed, written = await asyncio.gather(*puts, return_exceptions=True)
                assert isinstance(failed, error)
            assert written.version == 2

    run(tmp_path, scenario)


def test_batch_reports_ordinary_empty_and_invalid_files_in_order(tmp_path):
    async def scenario(api, admin):
        contents = {
            "/d/empty": "",
            "/d/small": "x",
            "/d/../invalid": "x",
            "/e/large": "x" * 70_000,
            "/e/last": "y",
        }
        items = [{"path": path, "content": content} for path, content in contents.items()]
        response = await api.post("/v1/files/put_many", {"files": items})
        assert [each.get("code") for each in response.json["items"]] == [None, None, "invalid", None, None]
        assert (await admin.files.du("/")).size_bytes == 70_002

    run(tmp_path, scenario)


def test_batch_reveals_no_stored_contents(tmp_path):
    async def scenario(api, admin):
        await admin.files.put("/home/bob/a", b"stored")
        items = [
            {"path": f"/home/ann/{number}", "content": content, "sha256": sha256(hashed).hexdigest()}
            for number, (content, hashed) in enumerate(
                [("stored", b"stored"), ("absent", b"absent"), ("", b"stored")]
            )
        ]
        token = await personal(admin)
        response = await api.post("/v1/files/put_many", {"files": items}, authorization=f"Bearer {token}")
        stored, absent, by_hash = response.json["items"]
        assert stored == absent == {"version": 1}
        assert by_hash["code"] == "invalid"

    run(tmp_path, scenario)


@pytest.mark.parametrize("fault", ["busy", "unknown outcome", "lost response"])
def test_batch_is_resent_only_if_nothing_was_written(tmp_path, monkeypatch, fault):
    async def scenario(api, admin):
        write_bundled = api.files.uploads.write_bundled
        calls = []

        async def faulty(*arguments):
            calls.append(arguments)
            if fault == "busy" and len(calls) == 1:
                return [NotReady(fault)]
            written = await write_bundled(*arguments)
            if fault == "unknown outcome":
                return [OutcomeUnknown(fault)]
            for connection in list(api.connections) if fault == "lost response" else ():
                connection._transport.abort()
            return written

        monkeypatch.setattr(api.files.uploads, "write_bundled", faulty)
        async with client_of(api, await personal(admin)) as ann:
            [outcome] = await ann.files.put_many([("/home/ann/a", b"x")])
            assert isinstance(outcome, OutcomeUnknown) == (fault in {"unknown outcome", "lost response"})
            assert await ann.files.version("/home/ann/a") == 1

    run(tmp_path, scenario)


@pytest.mark.parametrize("policies", [("personal", "team"), ("unrestricted", "team")])
def test_users_purge_only_their_own_folders(tmp_path, policies):
    own, others = ["/home/ann", "/scratch/ann"], ["/shared", "/home/anna", "/home"]

    async def scenario(api, admin):
        await admin.access.set_policy("team", write=["files:/shared", "files:/home", "files:/scratch/{user}"])
        for content in (b"old", b"newer"):
            await admin.files.put_many([(f"{folder}/f", content) for folder in own + others])
        async with client_of(api, await personal(admin, policies=policies)) as ann:
            for path in (*others, "/"):
                with pytest.raises(Denied):
                    await ann.files.purge(path)
            for path in own:
                assert (await ann.files.purge(path)).size_bytes == 3
        assert await admin.files.retained_bytes() == 3 * len(others)

    run(tmp_path, scenario)


def test_purge_needs_the_owners_own_login_and_grant(tmp_path):
    async def scenario(api, admin):
        await admin.access.set_policy("reader", read=["files:/home/{user}"])
        ann = api.member.credentials.identify(await personal(admin))
        reader = api.member.credentials.identify(await personal(admin, policies=["reader"]))
        for who in (replace(ann, by_jwt=True), replace(ann, attempt=(1, 1)), reader):
            with pytest.raises(Denied):
                api.member.read_now(partial(send, who=who, request=files.Purge("/home/ann")))

    run(tmp_path, scenario)


def test_owners_purge_is_audited_and_spares_expired_contents_of_others(tmp_path):
    async def scenario(api, admin):
        await admin.files.mkdir("/bucket")
        await admin.files.set("/bucket", keep_s=0)
        for content in (b"old", b"newer"):
            await admin.files.put("/bucket/f", content)
        for command in await api.member.reads.due(api.consensus.cluster_time_ms()):
            await api.member.submit_own(command, 1e9)
        async with client_of(api, await personal(admin)) as ann:
            audited = []
            api.member.writes.on_audit(lambda who, _address, name, *_: audited.append((who, name)))
            purged = await ann.files.purge("/home/ann")
            assert purged.size_bytes == 0
            assert purged.spared_expired
            assert audited == [("ann", "files.purge")]
        assert (await admin.files.purge("/home/ann")).size_bytes == 3

    run(tmp_path, scenario)


@pytest.mark.parametrize("is_whole", [False, True])
def test_users_list_and_restore_only_their_own_deleted_files(tmp_path, is_whole):
    own = ["/home/ann/a", "/home/ann/b"]
    paths = ["/home/al/f", "/home/ann.x/f", *own, "/home/anna/f"]

    async def scenario(api, admin):
        async with client_of(api, await personal(admin)) as ann:
            await admin.files.put_many([(path, b"x") for path in paths])
            await asyncio.sleep(0.01)
            for path in ["/home"] if is_whole else paths:
                await admin.files.rm(path, recursive=True)
            found = [each async for each in ann.files.deleted("/")]
            assert [each.path for each in found] == own
            after = "/home/al"
            while after := (await ann._core.query(files.ListDeleted("/", after, 1), files.DeletedFiles)).next:
                assert after.startswith("/home/ann/")
            with pytest.raises(Denied):
                await ann.files.restore_at("/home", found[0].deleted_ms)
            assert (await ann.files.restore_at("/home/ann", found[0].deleted_ms)).created == own
        assert (await admin.files.du()).files == 2

    run(tmp_path, scenario)


def test_objects_that_s3_deleted_or_replaced_return_with_their_metadata(tmp_path):
    async def scenario(api, admin):
        s3 = partial(s3_request, api, await personal(admin))
        await admin.files.mkdir("/home/ann")
        for name in "ab":
            await s3("PUT", f"/home/ann/{name}", b"first", {"x-amz-meta-colour": "red"})
        await asyncio.sleep(0.01)
        await s3("DELETE", "/home/ann/a")
        await s3("PUT", "/home/ann/b", b"second")
        [deleted] = [each async for each in admin.files.deleted()]
        await admin.files.restore_at("/home", deleted.deleted_ms)
        for name in "ab":
            response = await s3("GET", f"/home/ann/{name}")
            assert response.body == b"first"
            assert response.headers["x-amz-meta-colour"] == "red"

    run(tmp_path, scenario)
