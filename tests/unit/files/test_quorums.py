"""An upload succeeds only once a majority of the replica nodes has each chunk, whatever the state lists."""

import asyncio
from contextlib import nullcontext
from itertools import product

import pytest

from raftos.chunks.content import name_of
from raftos.chunks.disk import SMALL_BYTES
from raftos.client.files.bundler import Chunk
from raftos.errors import NoQuorum, NotReady
from raftos.files import replication
from raftos.files.replication import QuorumWriter
from raftos.files.upload import Uploads
from raftos.state.domains.files import ClaimedMany, GroupHolders


class Replicas:
    """A placement group and one chunk. Each node `has` it, `lacks` it, `fails` or `hangs`."""

    own_id = 0

    def __init__(self, states):
        self.states = list(states)

    async def present(self, group):
        return GroupHolders(group, len(self.states), tuple(range(len(self.states))), (), 1)

    of = present

    def ranked(self, members, _turn):
        return list(members)

    async def has(self, member, names):
        for _ in range(5 * member):  # Responses arrive one at a time.
            await asyncio.sleep(0)
        if self.states[member] == "hangs":
            await asyncio.Event().wait()
        if self.states[member] == "fails":
            raise NotReady("this disk has failed")
        return set(names) if self.states[member] == "has" else set()

    async def uploading(self, names):
        return dict.fromkeys(names, 10)

    async def unreadable(self, member, sizes):
        return sizes.keys() - await self.has(member, sizes)

    async def keep(self, member, *_chunk):
        await self.has(member, [])
        self.states[member] = "has"

    keep_small = keep


async def upload(replicas, kind):
    uploads = Uploads(None, None, replicas, QuorumWriter(replicas, replicas))
    content = memoryview(bytes(SMALL_BYTES if kind == "large" else 10))
    if kind in {"small", "large"}:
        await uploads.keep(0, name_of(content), content, len(content))
    else:
        await uploads.spread([Chunk(name_of(content), content)], ClaimedMany([0], [kind == "batch-stored"]))


KINDS = pytest.mark.parametrize("kind", ["batch-new", "batch-stored", "small", "large"])


@KINDS
async def test_upload_reaches_a_majority_or_fails(kind):
    for count, quorum in ((1, 1), (2, 2), (3, 2), (4, 3)):
        for states in product(("has", "lacks", "fails"), repeat=count):
            replicas = Replicas(states)
            with pytest.raises(NoQuorum) if count - states.count("fails") < quorum else nullcontext():
                await upload(replicas, kind)
                assert replicas.states.count("has") >= quorum, states


@KINDS
async def test_unresponsive_node_does_not_count_as_a_replica(kind, monkeypatch):
    monkeypatch.setattr(replication, "ASK_S", 0.01)
    monkeypatch.setattr(replication, "SLOW_S", 0.01)
    replicas = Replicas(["has", "hangs", "lacks"])
    await upload(replicas, kind)
    assert replicas.states == ["has", "hangs", "has"]
