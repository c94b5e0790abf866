"""Every kind of SDK call succeeds although the client's member is frozen or belongs to another cluster."""

import random
import time

import pytest

from raftos.errors import Unauthorized
from raftos.security.throttle import ALLOWED
from raftos.testing import Cluster

pytestmark = pytest.mark.timeout(180)

LARGE = random.Random(1).randbytes(700_000)


def read_range(client, _folder, freeze):
    with client.files.open("/large") as file:
        freeze()
        file.seek(600_000)
        return file.read(10) == LARGE[600_000:600_010]


def upload(client, path, content):
    with client.files.open(path, "wb") as file:
        file.write(content)
    return client.files.cat(path) == content


def restricted_upload(client, _folder, freeze):
    upload(client, "/home/ann/first", b"1")
    freeze()
    time.sleep(1)  # A member that responded within the last second is not probed first.
    return upload(client, "/home/ann/second", b"2")


def lock(client, _folder):
    with client.lock("lock") as held:
        return held


def watch(client, _folder):
    """Streams rotate, so one of three starts at each member."""
    return all(next(iter(client.kv.watch("key", since=0))) for _ in range(3))


def frozen_first(call):
    def run(client, folder, freeze):
        freeze()
        return call(client, folder)

    return run


CALLS = {
    "query": frozen_first(lambda client, _: client.kv.get("key").value == b"value"),
    "stale query": frozen_first(lambda client, _: client.kv.get("key", stale=True).value == b"value"),
    "command": frozen_first(lambda client, _: client.kv.put("other", b"1").version),
    "rpc": frozen_first(lambda client, _: client.status().leader),
    "long rpc": frozen_first(lambda client, _: client.members.level()),
    "lock": frozen_first(lock),
    "watch": frozen_first(watch),
    "cat": frozen_first(lambda client, _: client.files.cat("/small") == b"small"),
    "get": frozen_first(lambda client, folder: client.files.get("/large", folder / "large")),
    "range": read_range,
    "small upload": frozen_first(lambda client, _: upload(client, "/new", b"new")),
    "large upload": frozen_first(lambda client, _: upload(client, "/new", LARGE[::-1])),
    "restricted upload": restricted_upload,
    "snapshot": frozen_first(lambda client, folder: client.snapshot.save(folder / "snapshot")),
}


@pytest.fixture(scope="module")
def own():
    with Cluster() as cluster:
        client = cluster.client()
        client.kv.put("key", b"value")
        assert upload(client, "/small", b"small")
        assert upload(client, "/large", LARGE)
        yield cluster


@pytest.fixture(scope="module")
def foreign():
    with Cluster(1) as cluster:
        yield cluster


def connect(cluster, first, kind):
    token = cluster.token
    if kind == "restricted upload":
        token = cluster.client().access.create_token("user", name="ann", policies=["personal"]).token
    return cluster.client(endpoints=list(dict.fromkeys([first, *cluster.endpoints])), token=token)


@pytest.mark.parametrize("kind", CALLS)
def test_call_survives_a_frozen_member(own, tmp_path, kind):
    member = min(set(own.members) - {own.leader()})
    client = connect(own, own.endpoints[own.members.index(member)], kind)
    try:
        assert CALLS[kind](client, tmp_path, lambda: own.pause(member))
    finally:
        own.resume(member)


@pytest.mark.parametrize("kind", CALLS)
def test_call_skips_a_member_of_another_cluster(own, foreign, tmp_path, kind):
    assert CALLS[kind](connect(own, foreign.endpoints[0], kind), tmp_path, lambda: None)


@pytest.mark.parametrize("kind", ["query", "command", "rpc", "watch", "cat", "snapshot"])
def test_token_of_another_cluster_is_unauthorized(own, foreign, tmp_path, kind):
    with pytest.raises(Unauthorized):
        CALLS[kind](own.client(token=foreign.token), tmp_path, lambda: None)


def test_call_skips_a_member_of_another_cluster_that_throttles_it(own, foreign):
    for _ in range(3 * ALLOWED):
        assert connect(own, foreign.endpoints[0], "query").kv.get("key").value == b"value"
