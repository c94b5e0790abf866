"""`/v1/cluster`: membership over HTTP, and `/v1/snapshot`: the state as one file."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from raftos.api.routes.snapshots import MAX_READERS
from raftos.consensus.snapshots import SnapshotFailed
from tests.unit.api.harness import SECRET, TOKEN, Api, run

NAMES = ["n1", "n2", "n3"]
N4 = {"id": "id-n4", "name": "n4", "peer_address": "127.0.0.1:4104", "endpoint": "http://127.0.0.1:4004"}


def test_member_joins_is_promoted_and_is_removed(tmp_path: Path) -> None:
    """Repeating the removal changes nothing."""

    async def scenario(api: Api) -> None:
        joined = await api.post("/v1/cluster/join", {**N4, "role": "learner"})
        assert joined.status == 200
        listed = (await api.get("/v1/cluster/members")).json
        assert listed.pop("history") == 0
        assert joined.json == {**listed, "secret": SECRET.hex(), "encrypted": False}
        assert [(each["name"], each["role"]) for each in listed["items"]][-1] == ("n4", "learner")
        promoted = await api.post("/v1/cluster/promote", {"target": "n4"})
        assert promoted.json == {"id": "id-n4", "name": "n4", "role": "voter", "changed": True}
        for changed in (True, False):
            removed = await api.post("/v1/cluster/remove", {"target": "n4"})
            assert removed.json == {"id": "id-n4", "name": "n4", "role": "none", "changed": changed}

    run(tmp_path, scenario, names=NAMES)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "body", "status", "code"),
    [
        ("join", {**N4, "role": "king"}, 400, "invalid"),
        ("join", {**N4, "colour": "red"}, 400, "invalid"),
        ("join", {"name": "n4"}, 400, "invalid"),
        ("join", {**N4, "name": "n" * 300}, 413, "too_large"),
        ("promote", {}, 400, "invalid"),
        ("promote", {"target": "nobody"}, 404, "not_found"),
        ("remove", {"target": "n1", "force": 1}, 400, "invalid"),
        ("remove", {"target": "nobody"}, 404, "not_found"),
    ],
)
def test_invalid_membership_request_is_rejected(
    tmp_path: Path, path: str, body: dict[str, object], status: int, code: str
) -> None:

    async def scenario(api: Api) -> None:
        answer = await api.post(f"/v1/cluster/{path}", body)
        assert answer.status == status
        assert answer.code == code

    run(tmp_path, scenario, names=NAMES)


def test_change_returns_busy_if_another_outlasts_its_deadline(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        api.cluster.changing = True
        answer = await api.post("/v1/cluster/join", N4, **{"raftos-timeout-ms": "200"})
        assert answer.status == 409
        assert answer.code == "busy"

    run(tmp_path, scenario, names=NAMES)


async def fill(api: Api, megabytes: int) -> None:
    for number in range(megabytes):
        # Random data, because snapshots are compressed.
        value = random.Random(number).randbytes(500_000).hex()
        stored = await api.post("/v1/kv/put", {"key": f"k{number}", "value": value})
        assert stored.status == 200


def test_snapshot_has_a_known_length_and_is_released(tmp_path: Path) -> None:
    """Only a linearizable snapshot needs a read barrier."""

    async def scenario(api: Api) -> None:
        await fill(api, 3)
        answer = await api.get("/v1/snapshot")
        assert answer.status == 200
        assert answer.headers["content-type"] == "application/octet-stream"
        assert answer.headers["raftos-snapshot-index"] == str(api.machine.applied_index)
        assert len(answer.body) > 2_000_000
        assert api.consensus.barriers == 1
        assert api.consensus.held_snapshots == 0
        assert (await api.get("/v1/snapshot?consistency=stale")).body == answer.body
        assert api.consensus.barriers == 1
        assert (await api.get("/v1/snapshot?format=xml")).code == "invalid"

    run(tmp_path, scenario)


def test_only_a_stale_snapshot_works_without_a_quorum(tmp_path: Path) -> None:
    """With a full disk, no snapshot is available."""

    async def scenario(api: Api) -> None:
        api.cluster.cut("id-n1")
        assert (await api.get("/v1/snapshot")).code == "no_quorum"
        assert (await api.get("/v1/snapshot?consistency=stale")).status == 200
        api.consensus.trouble = "the disk is full"
        assert (await api.get("/v1/snapshot?consistency=stale")).code == "not_ready"

    run(tmp_path, scenario, names=NAMES)


@pytest.mark.slow
def test_snapshot_downloads_are_limited_and_freed_on_disconnect(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        await fill(api, 10)  # More than the socket buffers hold, so that no download completes.
        head = (
            f"GET /v1/snapshot HTTP/1.1\r\nHost: 127.0.0.1:{api.port}\r\n"
            f"Authorization: Bearer {TOKEN}\r\n\r\n"
        )
        readers = [await api.connect() for _ in range(MAX_READERS)]
        for reader in readers:
            reader.send(head.encode())
            await reader.reader.readuntil(b"\r\n\r\n")
        assert api.consensus.held_snapshots == MAX_READERS
        assert (await api.get("/v1/snapshot")).code == "limit_reached"
        for reader in readers:
            reader.writer.transport.abort()
        for _ in range(200):
            if not api.consensus.held_snapshots:
                break
            await asyncio.sleep(0.02)
        assert (await api.get("/v1/snapshot")).status == 200
        assert api.consensus.held_snapshots == 0

    run(tmp_path, scenario)


def test_truncated_snapshot_ends_before_its_content_length(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        await fill(api, 1)
        original = api.consensus.snapshot

        async def shrinking(deadline: float, index: int) -> object:
            snapshot = await original(deadline, index)
            snapshot.size_bytes += 1
            return snapshot

        api.consensus.snapshot = shrinking  # type: ignore[method-assign,assignment]
        with pytest.raises(asyncio.IncompleteReadError):
            await api.get("/v1/snapshot")
        assert api.consensus.held_snapshots == 0

    run(tmp_path, scenario)


@pytest.mark.parametrize(
    ("trouble", "logged"),
    [
        (SnapshotFailed("an error of the disk"), "snapshot download aborted: cannot read the snapshot"),
        (RuntimeError("a bug"), "internal error while serving a connection"),
    ],
)
def test_snapshot_read_error_aborts_the_connection(tmp_path: Path, trouble: Exception, logged: str) -> None:
    """The snapshot is released, and the error is logged."""

    async def scenario(api: Api) -> None:
        await fill(api, 2)  # More than one piece.
        original = api.consensus.snapshot

        async def failing(deadline: float, index: int) -> object:
            snapshot = await original(deadline, index)
            read = snapshot.read

            def read_once(offset: int, size: int) -> bytes:
                if offset:
                    raise trouble
                return read(offset, size)

            snapshot.read = read_once  # type: ignore[method-assign]
            return snapshot

        api.consensus.snapshot = failing  # type: ignore[method-assign,assignment]
        with capture_logs() as log, pytest.raises((asyncio.IncompleteReadError, ConnectionResetError)):
            await asyncio.wait_for(api.get("/v1/snapshot"), 5)
        assert [entry["event"] for entry in log] == [logged]
        assert api.consensus.held_snapshots == 0

    run(tmp_path, scenario)
