"""File uploads and downloads over HTTP, with one member, real sockets and a real disk."""

from __future__ import annotations

import asyncio
import errno
import hashlib
import os
from base64 import b64encode
from collections.abc import Awaitable
from pathlib import Path

import pytest

from raftos.chunks.content import CHUNK_BYTES, name_of
from raftos.errors import InvalidInput
from raftos.files.repair import BEGINNING
from raftos.files.upload import UploadRequest
from raftos.rpc.base import MEMBER
from raftos.state.domains import files
from tests.unit.api.file_server import LONG, URL, run
from tests.unit.api.harness import Api

SHORT = b"<script>alert(1)</script>"


def test_file_can_be_downloaded_whole_and_by_range(tmp_path: Path) -> None:
    """HTML files are served sandboxed."""

    async def scenario(api: Api) -> None:
        for content in (b"", SHORT, LONG):
            written = (await api.request("PUT", f"{URL}/a%20b/%C3%BC.html", content)).json
            assert written["path"] == "/a b/ü.html"
            assert written["sha256"] == hashlib.sha256(content).hexdigest()
            answer = await api.get(f"{URL}/a%20b/%C3%BC.html")
            assert answer.body == content
        assert answer.headers["content-security-policy"] == "sandbox"
        assert answer.headers["x-content-type-options"] == "nosniff"
        edge = CHUNK_BYTES
        for span, part in {
            "0-0": LONG[:1],
            f"{edge - 2}-{edge + 1}": LONG[edge - 2 : edge + 2],
            f"{2 * edge}-": LONG[2 * edge :],
            "-7": LONG[-7:],
        }.items():
            answer = await api.get(f"{URL}/a%20b/%C3%BC.html", range=f"bytes={span}")
            assert answer.status == 206, span
            assert answer.body == part, span
        assert (await api.get(f"{URL}/a%20b/%C3%BC.html", range=f"bytes={len(LONG)}-")).status == 416
        assert (await api.get(f"{URL}/a%20b/%C3%BC.html?version=2")).body == SHORT

    run(tmp_path, scenario)


@pytest.mark.slow
def test_large_upload_spans_several_segments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A segment may end between chunks that would be claimed together."""
    monkeypatch.setattr(files, "MAX_CHUNKS", 6)  # Only for the receiver: the real 400 would need 1.6 GB.
    content = LONG[: 2 * CHUNK_BYTES] * 4 + SHORT

    async def scenario(api: Api) -> None:
        assert (await api.request("PUT", f"{URL}/f", content)).json["size_bytes"] == len(content)
        opened = await api.files.groups.ask(files.Open("/f"))
        assert [segment.size_bytes for segment in opened.segments] == [
            6 * CHUNK_BYTES, len(content) - 6 * CHUNK_BYTES
        ]  # fmt: skip
        assert (await api.get(f"{URL}/f")).body == content

    run(tmp_path, scenario)


def test_chunk_is_stored_without_waiting_for_the_next(tmp_path: Path) -> None:
    """A slow client then holds no more memory than necessary."""

    async def scenario(api: Api) -> None:
        fills = 0

        async def fill(buffer: memoryview) -> int:
            nonlocal fills
            fills += 1
            if fills * len(buffer) > CHUNK_BYTES:
                for _ in range(3_000):
                    if not api.files.store.disk.is_empty():
                        break
                    await asyncio.sleep(0.01)
                else:
                    pytest.fail("the first chunk waits for the second one")
                return 0
            buffer[:] = LONG[(fills - 1) * len(buffer) : fills * len(buffer)]
            return len(buffer)

        written, _ = await api.files.uploads.receive(MEMBER, UploadRequest(path="/f"), fill)
        assert written.size_bytes == CHUNK_BYTES

    run(tmp_path, scenario)


def test_invalid_headers_do_not_fail_other_small_uploads(tmp_path: Path) -> None:
    """Small files are committed in batches, which one invalid file must not reject."""

    async def scenario(api: Api) -> None:
        def write(name: str, value: str) -> Awaitable[object]:
            content = memoryview(name.encode())
            sha256 = hashlib.sha256(content).hexdigest()
            return api.files.uploads.write_small(MEMBER, f"/{name}", content, sha256, headers={"a": value})

        await write("first", "fine")  # The following uploads use the same placement group.
        values = ["fine", "two\twords", "fine", "x" * files.MAX_HEADERS_BYTES] * 25
        writes = [write(f"{at}", each) for at, each in enumerate(values)]
        made = await asyncio.gather(*writes, return_exceptions=True)
        assert [isinstance(each, InvalidInput) for each in made] == [each != "fine" for each in values]

    run(tmp_path, scenario)


def test_conditional_writes_and_deletes_check_the_etag(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        new: dict[str, str | None] = {"if-none-match": "*"}
        first = await api.request("PUT", f"{URL}/f", b"1", new)
        assert first.status == 200
        assert (await api.request("PUT", f"{URL}/f", b"2", new)).status == 412
        match: dict[str, str | None] = {"if-match": first.headers["etag"]}
        assert (await api.get(f"{URL}/f", **{"if-none-match": first.headers["etag"]})).status == 304
        assert (await api.request("PUT", f"{URL}/f", b"3", match)).status == 200
        assert (await api.request("PUT", f"{URL}/f", b"4", match)).status == 412
        assert (await api.request("DELETE", f"{URL}/f", b"", match)).status == 412
        assert (await api.get(f"{URL}/f")).body == b"3"
        assert (await api.request("DELETE", f"{URL}/f")).status == 200
        assert (await api.get(f"{URL}/f")).status == 404

    run(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "headers", "status"),
    [
        ("/../etc", {}, 400),
        ("/a//b", {}, 400),
        ("/a%00b", {}, 400),
        ("/" + "x" * 256, {}, 413),
        ("/", {}, 400),
        ("/f", {"content-digest": f"sha-256=:{b64encode(bytes(32)).decode()}:"}, 400),
        ("/f", {"authorization": "Bearer nonsense"}, 401),
    ],
)
def test_rejected_upload_leaves_no_file_or_chunk(
    tmp_path: Path, path: str, headers: dict[str, str | None], status: int
) -> None:

    async def scenario(api: Api) -> None:
        assert (await api.request("PUT", f"{URL}{path}", b"content", headers)).status == status
        assert (await api.get("/v1/files/list")).json["items"] == []
        async with asyncio.timeout(10):
            while not api.files.store.disk.is_empty():
                for command in await api.member.reads.due(api.member.consensus.cluster_time_ms()):
                    await api.member.submit_own(command, 1e9)
                await asyncio.sleep(0.01)

    run(tmp_path, scenario)


def test_transient_read_error_does_not_lose_the_only_replica(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Quarantined chunks are checked again, and restored if they are intact."""
    real, failures = os.preadv, [errno.EIO]

    def preadv(descriptor: int, buffers: list[memoryview], offset: int) -> int:
        if failures:
            raise OSError(failures.pop(), "the cable was loose")
        return real(descriptor, buffers, offset)

    async def scenario(api: Api) -> None:
        assert (await api.request("PUT", f"{URL}/a", LONG[:CHUNK_BYTES])).status == 200
        monkeypatch.setattr(os, "preadv", preadv)
        answer = await api.get(f"{URL}/a")
        for _ in range(100):
            if answer.status == 200:
                break
            await asyncio.sleep(0.05)
            answer = await api.get(f"{URL}/a")
        assert not failures
        assert answer.body == LONG[:CHUNK_BYTES]

    run(tmp_path, scenario)


def test_unreferenced_damaged_chunk_is_deleted(tmp_path: Path) -> None:
    """This happens when its file was deleted while the member was down."""

    async def scenario(api: Api) -> None:
        disk, name = api.files.store.disk, name_of(SHORT)
        (disk._aside / name.hex()).write_bytes(b"?")
        assert disk.damaged() == {name}
        api.files._on_damage(name)
        for _ in range(500):
            if not disk.damaged():
                return
            await asyncio.sleep(0.01)
        raise AssertionError("it is still there")

    run(tmp_path, scenario)


def test_rescan_requested_during_a_scan_restarts_it(tmp_path: Path) -> None:
    """The scan in progress may have already passed the chunk that was lost."""

    async def scenario(api: Api) -> None:
        assert (await api.request("PUT", f"{URL}/a", SHORT)).status == 200
        keeping = api.files.repair
        await keeping.stop()
        [group] = await api.files.groups.in_use()
        keeping.check_all([group])
        with api.files.store.disk.small._reading:
            look = asyncio.create_task(keeping._catch_up(group))
            await asyncio.sleep(0.2)
            keeping.check_all([group])
        await look
        assert keeping._positions[group] == BEGINNING
        assert keeping.missing_counts

    run(tmp_path, scenario)
