"""A restricted user's upload sends only what changed, and learns nothing about other users' files."""

import asyncio
import random

import pytest

from raftos.client.files import proven
from raftos.client.files.sender import Sender
from raftos.errors import LimitReached
from raftos.rpc.chunks import MAX_BATCH_BYTES
from raftos.state.domains.files import CHUNK_BYTES
from tests.unit.api.credentials import personal
from tests.unit.api.restricted import client_of, run

OWN = "/home/ann/f"
CONTENT = random.Random(1).randbytes(5 * CHUNK_BYTES)
EDITED = CONTENT[:1000] + b"inserted" + CONTENT[1000:]

pytestmark = pytest.mark.slow


def as_ann(tmp_path, scenario):
    async def logged_in(api, admin):
        async with client_of(api, await personal(admin)) as ann:
            await scenario(api, admin, ann)
        api.member.machine.check()

    run(tmp_path, logged_in)


def intercept(monkeypatch, send):
    """Pass each staging request to `send(request, original)`."""
    original = Sender.write_inode

    async def write_inode(sender, request):
        await send(request, lambda each: original(sender, each))

    monkeypatch.setattr(Sender, "write_inode", write_inode)


def open_uploads(api):
    return api.member.read_now(lambda db: db.execute("SELECT count(*) FROM file_uploads").fetchone()[0])


def test_insertion_sends_as_much_as_for_an_admin(tmp_path):
    async def scenario(_api, admin, ann):
        await ann.files.put(OWN, CONTENT)
        edit = await ann.files.put(OWN, EDITED)
        assert await ann.files.cat(OWN) == EDITED
        other_edit = await admin.files.put(OWN, EDITED.replace(b"inserted", b"replaced"))
        assert edit.sent_bytes == other_edit.sent_bytes
        assert edit.sent_bytes <= CHUNK_BYTES

    as_ann(tmp_path, scenario)


def test_copy_of_another_users_file_is_sent_whole(tmp_path):
    async def scenario(_api, admin, ann):
        await admin.files.put("/home/bob/f", CONTENT)
        assert (await ann.files.put(OWN, CONTENT)).sent_bytes == len(CONTENT)

    as_ann(tmp_path, scenario)


@pytest.mark.parametrize("level", [13, 14])
def test_full_chunk_is_halved_only_during_an_upgrade(tmp_path, monkeypatch, level):
    sizes = []

    async def record(request, send):
        sizes.extend(map(len, request.contents))
        await send(request)

    async def scenario(_api, _admin, ann):
        content = CONTENT[: CHUNK_BYTES - 1]
        await ann.files.put(OWN, content)
        assert await ann.files.cat(OWN) == content
        assert (max(sizes) <= MAX_BATCH_BYTES) == (level == 13)

    monkeypatch.setattr(proven, "WHOLE_CHUNK_WRITES_SINCE", 14 + 14 - level)
    intercept(monkeypatch, record)
    as_ann(tmp_path, scenario)


@pytest.mark.parametrize("delay_s", [0.05, 0.8])
def test_overtaken_and_repeated_requests_give_the_same_file(tmp_path, monkeypatch, delay_s):
    async def disturb(request, send):
        if request.sent == 1:
            await asyncio.sleep(delay_s)
            await send(request)
            await asyncio.sleep(0.1)
        await send(request)

    async def scenario(_api, _admin, ann):
        await ann.files.put(OWN, CONTENT)
        assert await ann.files.cat(OWN) == CONTENT

    intercept(monkeypatch, disturb)
    as_ann(tmp_path, scenario)


def test_upload_outlasts_its_base_version(tmp_path, monkeypatch):
    async def scenario(_api, admin, ann):
        async def purge_first(request, send):
            if request.sent == 0 and request.save.base:
                await admin.files.rm(OWN)
                await admin.files.purge(OWN)
            await send(request)

        await ann.files.put(OWN, CONTENT)
        intercept(monkeypatch, purge_first)
        await ann.files.put(OWN, EDITED)
        assert await ann.files.cat(OWN) == EDITED

    as_ann(tmp_path, scenario)


def test_edit_of_a_file_with_several_segments(tmp_path, monkeypatch):
    step = 300

    def cut(_chunker, data):
        return data[:step]

    async def scenario(_api, _admin, ann):
        content = CONTENT[: 900 * step]
        await ann.files.put(OWN, content)
        edited = content[: 400 * step] + bytes(step) + content[400 * step :]
        assert (await ann.files.put(OWN, edited)).sent_bytes == step
        assert await ann.files.cat(OWN) == edited

    monkeypatch.setattr("raftos.client.files.chunker.Chunker.cut", cut)
    as_ann(tmp_path, scenario)


def test_failed_upload_releases_its_chunks(tmp_path):
    async def scenario(api, admin, ann):
        await admin.files.mkdir("/home/ann")
        await admin.files.set("/home/ann", quota_bytes=3 * CHUNK_BYTES)
        with pytest.raises(LimitReached):
            async with ann.files.open(OWN, "wb") as file:
                await file.write(CONTENT + EDITED)
        assert open_uploads(api) == 0

    as_ann(tmp_path, scenario)
