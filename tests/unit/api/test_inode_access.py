"""Inode numbers, content ids and hashes give a restricted user no access to other files."""

from hashlib import sha256

import pytest
from blake3 import blake3

from raftos.errors import Conflict, NotFound
from raftos.files.upload import Uploads
from raftos.mount.store import Store
from raftos.rpc.inodes import WRITE, WriteInode
from raftos.state.domains.files import Begin, Begun, Claim, Fence
from raftos.state.domains.inodes import SaveInode
from tests.unit.api.credentials import personal
from tests.unit.api.restricted import client_of, run

OWN = "/home/ann/f"


async def write_of(store, content, contents, base=0):
    upload = await store.core.new_request_id()
    digest = sha256(content).hexdigest()
    save = SaveInode(path=OWN, upload=upload, base=base, size_bytes=len(content), sha256=digest)
    return WriteInode(save, 0, [blake3(content).digest()], 0, contents, upload)


def test_other_files_stay_hidden(tmp_path):
    async def scenario(api, admin):
        await admin.files.put("/home/bob/f", b"secret")
        await admin.files.put(OWN, b"own")
        hidden = (await Store(admin._core).lookup("/home/bob/f")).inode
        async with client_of(api, await personal(admin)) as ann:
            store = Store(ann._core)
            own = await store.lookup(OWN, hidden.number)
            assert own.path == OWN
            for request in (store.read(OWN, hidden, 0, 6), store.layout(OWN, hidden)):
                with pytest.raises(NotFound):
                    await request
            for base in (own.inode.content, hidden.content):
                with pytest.raises(Conflict):
                    await store.core.ask(WRITE, await write_of(store, b"secret", [], base))

    run(tmp_path, scenario)


def test_repeated_write_is_applied_once(tmp_path):
    async def scenario(_api, admin):
        store = Store(admin._core)
        request = await write_of(store, b"text", [b"text"])
        assert await store.core.ask(WRITE, request) == await store.core.ask(WRITE, request)
        assert len(await admin.files.log(OWN)) == 1

    run(tmp_path, scenario)


@pytest.mark.parametrize("meanwhile", [None, Fence, Claim])
def test_small_file_is_claimed_with_its_commit(tmp_path, monkeypatch, meanwhile):
    async def scenario(api, admin):
        async def recording(uploads, who, command, answer, request_id=b"", claims=()):
            proposed.append(type(command))
            if claims and meanwhile:
                rival = Claim(command.upload, 0, claims[0][1].group, tuple(request.hashes), 4)
                await api.member.writes.submit_own(Fence() if meanwhile is Fence else rival, 1e9)
            return await submit(uploads, who, command, answer, request_id, claims)

        submit, proposed = Uploads.submit, []
        monkeypatch.setattr(Uploads, "submit", recording)
        request = await write_of(Store(admin._core), b"text", [b"text"])
        result = await admin._core.ask(WRITE, request)
        assert proposed == ([SaveInode, Claim, SaveInode] if meanwhile else [SaveInode])
        assert await admin._core.ask(WRITE, request) == result
        assert await admin.files.cat(OWN) == b"text"
        assert len(await admin.files.log(OWN)) == 1
        api.member.machine.check()

    run(tmp_path, scenario)


def test_rejected_write_aborts_no_other_upload(tmp_path):
    async def scenario(api, admin):
        await admin._core.command(Begin(upload := b"u" * 16, "/home/bob/f"), bytes)
        async with client_of(api, await personal(admin)) as ann:
            request = WriteInode(
                SaveInode(path=OWN, upload=upload), request_id=await ann._core.new_request_id()
            )
            with pytest.raises(Conflict):
                await ann._core.ask(WRITE, request)
            await ann.files.put(OWN, b"later")
        assert (await Store(admin._core).ask(Begun(upload))).path == "/home/bob/f"

    run(tmp_path, scenario)
