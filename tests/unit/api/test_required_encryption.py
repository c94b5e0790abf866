"""What a member does with the replicated records of encryption at rest."""

import pytest

from raftos.chunks.content import name_of
from raftos.errors import Unreachable
from raftos.levels import LEVEL
from raftos.state.domains import members
from tests.unit.api.harness import TOKEN, Api
from tests.unit.api.restricted import s3_request

AES = {"x-amz-server-side-encryption": "AES256"}
JOIN = {"id": "id-n3", "name": "n3", "peer_address": "127.0.0.1:3", "endpoint": "http://127.0.0.1:3"}


async def record(api, *disks):
    """Record the disks of members that run no tasks. The first member's API stands for all of them."""
    for name in api.members:
        register = members.Register(f"id-{name}", name, f"http://127.0.0.1:{api.port}", "", "1", LEVEL)
        await api.member.submit_own(register, 1e9)
    for name, disk in zip(api.members, disks, strict=True):
        await api.member.submit_own(members.RecordDisk(f"id-{name}", disk), 1e9)


@pytest.mark.parametrize(("second", "status"), [("encrypted", 200), ("plaintext", 501), ("undeclared", 501)])
async def test_s3_confirms_encryption_only_if_every_member_has_it(tmp_path, second, status):
    async with Api(tmp_path, names=["n1", "n2"], keeps_files=True) as api:
        await api.hold_files()
        await record(api, "encrypted", second)
        await s3_request(api, TOKEN, "PUT", "/docs")
        assert (await s3_request(api, TOKEN, "PUT", "/docs/a", b"x", AES)).status == status


async def test_one_encrypted_member_that_is_down_protects_joins_and_backups(tmp_path):
    async with Api(tmp_path, names=["n1", "n2", "n4"]) as api:
        await record(api, "undeclared", "encrypted", "undeclared")
        api.cluster.cut("id-n2")
        status = await api.member.status()
        assert [node.name for node in status.nodes if node.encrypted] == ["n2"]
        assert not status.encryption_required
        assert (await api.post("/v1/cluster/join", {**JOIN, "role": "learner"})).json["encrypted"]


async def test_chunks_go_only_to_a_member_that_has_passed_the_handshake(tmp_path):
    async with Api(tmp_path, names=["n1", "n2", "n3"], keeps_files=True) as api:
        await record(api, "encrypted", "encrypted", "encrypted")
        peers = api.files.peers
        await peers.keep_small("id-n2", [(name_of(b"first"), b"first")])
        api.cluster.cut("id-n2")
        with pytest.raises(Unreachable):
            await peers.keep_small("id-n2", [(name_of(b"small"), b"small")])
        with pytest.raises(Unreachable):
            await peers.keep("id-n2", name_of(b"large"), memoryview(b"large"), 5)
        names = [name_of(each) for each in (b"first", b"small", b"large")]
        assert await api.files.store.has(names) == {name_of(b"first")}
