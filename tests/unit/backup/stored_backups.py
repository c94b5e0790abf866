"""Creates, backdates and damages the backups in a target."""

import random
from datetime import UTC, datetime

import msgspec
import pytest

from raftos.backup.repository import Repository, open_target
from raftos.backup.target import DirectoryTarget
from raftos.client.backup.chunk_reader import ChunkReader

FILES = {f"/d/{number}": random.Random(number).randbytes(20_000) for number in range(4)}
OTHER = "0ther-cluster"


def give_away(target):
    """Make the target's backups those of another cluster, and return their ids."""
    repository = Repository(DirectoryTarget(target), None)
    for manifest in repository.manifests():
        repository.target.delete(manifest.name)
        backup = msgspec.structs.replace(manifest.backup, cluster_id=OTHER)
        repository.write_manifest(msgspec.structs.replace(manifest, backup=backup))
    return [each.backup.id for each in repository.manifests()]


def place_of(target, content):
    [pack] = [each for each in target.glob("packs/*") if content in each.read_bytes()]
    return pack, pack.read_bytes().index(content)


def flip(file, offset):
    data = bytearray(file.read_bytes())
    data[offset] ^= 1
    file.write_bytes(data)


def forget(client, monkeypatch, path):
    """The cluster has neither the file nor, as after a garbage collection, its contents."""

    async def without(*arguments):
        return {name: data for name, data in (await read(*arguments)).items() if data != FILES[path]}

    read = ChunkReader.read
    client.files.rm(path)
    client.files.purge(path)
    monkeypatch.setattr(ChunkReader, "read", without)


@pytest.fixture
def first(client, target):
    client.files.put_many(FILES.items())
    return client.backup.create(target)


def backdate(client, target, times, changes=None):
    """Store a backup for each UTC time, and return the times by backup id."""
    client.backup.create(target)
    repository = Repository(open_target(target), None)
    [model] = repository.manifests()
    repository.target.delete(model.name)
    ids = {}
    for sequence, text in enumerate(times):
        at = datetime.fromisoformat(text).replace(tzinfo=UTC)
        fields = {"id": f"{at:%Y%m%d-%H%M%S}-0000", "created_ms": int(at.timestamp() * 1000)}
        backup = msgspec.structs.replace(model.backup, **fields, **(changes or {}).get(text, {}))
        repository.write_manifest(msgspec.structs.replace(model, backup=backup, sequence=sequence))
        ids[backup.id] = text
    return ids
