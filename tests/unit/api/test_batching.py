"""The short paths of small files and posts keep the guarantees of the long ones."""

import asyncio
import os

import pytest

from raftos.chunks.content import name_of
from raftos.errors import Conflict, Denied, NotFound, Unavailable
from raftos.state.domains import files
from tests.unit.api.credentials import personal
from tests.unit.api.monitoring import requests_served
from tests.unit.api.restricted import client_of, run

URL = "/v1/files/content/a"


def after_storing(api, action):
    """Run `action` between the storing of a small chunk and its claim."""
    store = api.files.quorum_writer.keep_small_on

    async def store_and_act(*arguments):
        await store(*arguments)
        await action()

    api.files.quorum_writer.keep_small_on = store_and_act


def test_new_small_file_takes_one_log_entry(tmp_path):
    async def scenario(api, _admin):
        assert (await api.request("PUT", URL, b"new")).status == 200
        assert [b"files.commit_many" in each for each in api.cluster.entries if b"files.claim" in each] == [
            True
        ]

    run(tmp_path, scenario)


def test_chunk_that_is_collected_before_its_claim_is_stored_again(tmp_path):
    async def scenario(api, _admin):
        async def collect():
            collected.extend(await api.files.gc.collect([name_of(content)]))

        after_storing(api, collect)
        for content in (b"one", b"two"):
            collected = []
            assert (await api.request("PUT", URL, content)).status == 200
            assert (collected, (await api.get(URL)).body) == ([name_of(content)], content)

    run(tmp_path, scenario)


def test_chunk_that_is_claimed_just_before_the_fence_stays(tmp_path):
    async def scenario(api, _admin):
        async def fence_after_the_upload():
            await meeting.wait()
            assert (await upload).status == 200
            return await fence()

        async def wait_for_the_collector():
            await meeting.wait()
            await meeting.wait()

        meeting, fence, api.files.groups.fence = (
            asyncio.Barrier(2),
            api.files.groups.fence,
            fence_after_the_upload,
        )
        after_storing(api, wait_for_the_collector)
        upload = asyncio.create_task(api.request("PUT", URL, b"new"))
        await meeting.wait()
        assert not await api.files.gc.collect([name_of(b"new")])
        assert (await api.get(URL)).body == b"new"

    run(tmp_path, scenario)


def test_upload_that_a_shutdown_interrupts_is_retryable(tmp_path):
    async def scenario(api, _admin):
        async def hang():
            stored.set()
            await asyncio.Event().wait()

        stored = asyncio.Event()
        after_storing(api, hang)
        upload = asyncio.create_task(api.request("PUT", URL, b"new"))
        await stored.wait()
        await api.files.uploads._bundler.close()
        assert b"outcome_unknown" in (await upload).body

    run(tmp_path, scenario)


def test_upload_into_a_full_state_stores_nothing(tmp_path):
    async def scenario(api, admin):
        await admin.kv.put("k", bytes(1 << 20))
        await admin.quota.set("state.bytes", 1 << 20, force=True)
        assert (await api.request("PUT", URL, b"new")).status == 507
        assert not await api.files.store.on_disk([name_of(b"new")])

    run(tmp_path, scenario)


def test_collection_is_repeated_after_a_failed_fence(tmp_path):
    async def scenario(api, _admin):
        async def fail_once():
            del api.files.groups.fence
            raise Unavailable("no leader")

        api.files.groups.fence = fail_once
        await api.files.store.keep_small([(name := name_of(b"x"), b"x")])
        api.files.gc.release([name])
        await asyncio.sleep(5)
        assert not await api.files.store.on_disk([name])

    run(tmp_path, scenario)


def test_late_claim_needs_new_chunks_on_the_current_replica_nodes(tmp_path):
    async def scenario(api, _admin):
        def claim(placement):
            return api.member.submit_own(
                files.ClaimStored(os.urandom(16), 0, (bytes(32),), (1,), 0, placement), 1e9
            )

        current = (await api.files.groups.of(0)).revision
        with pytest.raises(Conflict):
            await claim(current - 1)
        await claim(current)
        with pytest.raises(Conflict):
            await claim(current)

    run(tmp_path, scenario)


def test_small_files_are_downloaded_in_batches_with_their_own_errors(tmp_path):
    contents = {f"/home/ann/{n}": b"x" * n for n in (*range(100), 70_000)}

    async def scenario(api, admin):
        await admin.files.put_many([*contents.items(), ("/home/bob/a", b"secret")])
        items = [(path, tmp_path / f"got{path}") for path in ("/home/bob/a", "/home/ann/none", *contents)]
        async with client_of(api, await personal(admin)) as ann:
            before, progress = await requests_served(api), []
            denied, missing, *rest = await ann.files.get_many(
                items, progress=lambda done, _: progress.append(done)
            )
            assert await requests_served(api) - before < 10
        assert type(denied) is Denied
        assert type(missing) is NotFound
        assert progress[-1] == sum(map(len, contents.values()))
        assert {each.path: (tmp_path / f"got{each.path}").read_bytes() for each in rest} == contents

    run(tmp_path, scenario)


def test_nothing_is_dropped_while_a_restore_runs(tmp_path):
    async def scenario(api, admin):
        await api.member.register()
        await admin.files.put("/a", b"late")
        with api.files.store.leaving([name_of(b"late")]) as marked:
            await api.files.store.remove(marked)
        async with admin.backup._announced():
            assert (await admin.files.fsck()).restoring
            with pytest.raises(Unavailable, match="restore"):
                await admin.files.drop_lost()
        assert [each.path for each in await admin.files.drop_lost()] == ["/a"]

    run(tmp_path, scenario)


def test_every_post_of_a_batch_is_signed(tmp_path):
    async def scenario(api, admin):
        await admin.chat.create("r")
        post = {"type": "chat.post", "room": "r", "sender": "bob", "login": "bob", "text": "x"}
        await admin.access.set_policy("room", write=["chat:r"])
        token = await personal(admin, policies=["room"])
        response = await api.post(
            "/v1/batch", {"items": [{"command": post}] * 3}, authorization=f"Bearer {token}"
        )
        assert b"error" not in response.body, response.body
        assert [(each.sender, each.login) async for each in admin.chat.history("r")] == [("ann", "ann")] * 3

    run(tmp_path, scenario)
