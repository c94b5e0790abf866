"""File versions, folders and deletions, and the chunk references behind them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

import pytest

from raftos.errors import Conflict, InvalidInput, NotFound
from raftos.state.command import Command, Ok, Rejected
from raftos.state.domains import files
from raftos.state.domains.files.queries import moved_chunks
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder
from tests.unit.state.files import GROUP, HOUR_MS, chunks_known, claim, commit, hash_of, put, settle, size_of

DAY_MS = 24 * HOUR_MS


@pytest.fixture
def cluster(feeders: Callable[..., Feeder]) -> Feeder:
    """A machine with the current feature level enabled."""
    feeder = feeders()
    enabled(feeder.machine)
    return feeder


def rejection_code(cluster: Feeder, command: Command) -> str:
    [result] = cluster.do(command)
    assert isinstance(result, Rejected), result
    return result.code


def code_of(result: object) -> str:
    return result.code if isinstance(result, Rejected) else "ok"


def text_of(cluster: Feeder, path: str, version: int | None = None) -> str:
    """Read a file's content, as one letter for each chunk."""
    opened = cluster.ask(files.Open(path, version))
    hashes = [
        each
        for number in range(len(opened.segments))
        for each in cluster.ask(files.Segment(opened.content, number)).hashes
    ]
    return "".join(next(letter for letter in "abcdefgh" if hash_of(letter) == each) for each in hashes)


def test_only_one_of_two_conditional_writes_succeeds(cluster: Feeder) -> None:
    """The loser gets a conflict, and its chunks are released."""
    assert code_of(put(cluster, "/a", "a", 0)) == "ok"
    assert code_of(put(cluster, "/a", "b", 1)) == "ok"
    assert code_of(put(cluster, "/a", "c", 1)) == "conflict"
    assert text_of(cluster, "/a") == "b"
    assert text_of(cluster, "/a", 1) == "a"
    settle(cluster)
    assert chunks_known(cluster) == {"a", "b"}


def test_moved_chunks_lists_upload_chunks_of_reassigned_groups(cluster: Feeder) -> None:

    def moved(upload: bytes) -> dict[int, list[bytes]]:
        with closing(cluster.machine.reader()) as reader:
            return reader.at_once(lambda db: moved_chunks(db, upload))[1]

    cluster.ok(files.Place((files.Placing(GROUP, 0, ("m1", "m2", "m3")),)))
    claim(cluster, upload := cluster.new_id(), "aab")
    assert moved(upload) == {}
    cluster.ok(files.Place((files.Placing(GROUP + 1, 0, ("m1", "m2", "m3")),)))
    assert moved(upload) == {}
    group = next(each for each in cluster.ask(files.Groups()).items if each.group == GROUP)
    cluster.ok(files.Place((files.Placing(GROUP, group.revision, ("m1", "m3", "m4"), ("m2",)),)))
    assert moved(upload) == {GROUP: [hash_of("a"), hash_of("b")]}
    commit(cluster, upload, "/x", "aab")
    assert moved(upload) == {}


def test_chunk_is_referenced_from_claim_until_last_version_expires(cluster: Feeder) -> None:
    """After the retention period, the chunk stays one more hour for reads in progress."""
    claim(cluster, upload := cluster.new_id(), "aab")
    [claimed] = cluster.ask(files.Needed(hash_of("a"))).items
    assert not claimed.stored
    commit(cluster, upload, "/x", "aab")
    [stored] = cluster.ask(files.Needed(hash_of("a") + hash_of("z"))).items
    assert stored.stored
    cluster.ok(files.Copy("/x", "/y"))
    cluster.ok(files.Remove("/x"))
    cluster.ok(files.Remove("/y"))
    opened = cluster.ask(files.Open("/x", 1))
    cluster.now_ms += files.KEEP_MS
    settle(cluster)
    with pytest.raises(NotFound):
        cluster.ask(files.Log("/x"))
    assert len(cluster.ask(files.Segment(opened.content)).hashes) == 3
    cluster.now_ms += files.READERS_MS
    settle(cluster)
    assert chunks_known(cluster) == set()


def test_interrupted_upload_expires_an_hour_after_its_last_claim(cluster: Feeder) -> None:
    upload = cluster.new_id()
    assert code_of(claim(cluster, upload, "a" * 400)) == "ok"
    assert code_of(claim(cluster, upload, "bc", 1)) == "ok"
    cluster.now_ms += HOUR_MS - 1
    assert code_of(claim(cluster, upload, "bc", 1)) == "ok"
    assert code_of(claim(cluster, upload, "bd", 1)) == "conflict"
    assert code_of(claim(cluster, upload, "d", 3)) == "conflict"
    cluster.now_ms += HOUR_MS - 1
    settle(cluster)
    assert chunks_known(cluster) == {"a", "b", "c"}
    cluster.now_ms += 1
    settle(cluster)
    assert chunks_known(cluster) == set()
    assert code_of(commit(cluster, upload, "/x", "a" * 400 + "bc")) == "not_found"


def test_expired_upload_cannot_be_continued(cluster: Feeder) -> None:
    """Its earlier chunks were deleted, and the client would not send them again."""
    grown = files.Claim(cluster.new_id(), 0, GROUP, tuple(map(hash_of, "ab")), size_of("ab"), sent=1)
    assert code_of(claim(cluster, grown.upload, "a")) == "ok"
    cluster.now_ms += HOUR_MS
    settle(cluster)
    assert rejection_code(cluster, grown) == "conflict"
    assert code_of(commit(cluster, grown.upload, "/x", "ab")) == "not_found"


def test_segment_can_grow_chunk_by_chunk(cluster: Feeder) -> None:
    """A streaming upload learns its chunks one by one. No chunk may follow a partial one."""
    upload = cluster.new_id()
    for text in ("a", "ab", "ab", "aba"):
        assert code_of(claim(cluster, upload, text)) == "ok"
    short = files.Claim(upload, 0, GROUP, tuple(map(hash_of, "abac")), size_of("aba") + 1)
    cluster.ok(short)
    assert code_of(claim(cluster, upload, "abacd")) == "conflict"
    assert code_of(claim(cluster, upload, "ab")) == "conflict"
    digest = "0" * 64
    assert cluster.ok(files.Commit(upload, "/x", short.size_bytes, digest))["size_bytes"] == short.size_bytes
    assert text_of(cluster, "/x") == "abac"


def test_versions_continue_after_a_deletion(cluster: Feeder) -> None:
    put(cluster, "/docs/a", "a")
    cluster.ok(files.Remove("/docs/a"))
    with pytest.raises(NotFound):
        cluster.ask(files.Stat("/docs"))
    put(cluster, "/docs/a", "b")
    log = cluster.ask(files.Log("/docs/a")).items
    assert [(each.version, each.deleted) for each in log] == [(3, False), (2, True), (1, False)]
    cluster.ok(files.Restore("/docs/a", 1))
    assert text_of(cluster, "/docs/a") == "a"
    assert cluster.ask(files.Stat("/docs/a")).version == 4


def test_deleted_folder_can_be_restored_whole_or_in_part(cluster: Feeder) -> None:
    put(cluster, "/a/b/x", "ab")
    put(cluster, "/a/b/y", "c")
    put(cluster, "/a/z", "d")
    assert rejection_code(cluster, files.Remove("/a")) == "conflict"
    assert cluster.ok(files.Remove("/a", recursive=True))["files"] == 3
    cluster.ok(files.Restore("/a/b/y"))
    assert text_of(cluster, "/a/b/y") == "c"
    assert rejection_code(cluster, files.Restore("/a")) == "conflict"
    cluster.ok(files.Restore("/a", to="/old/a"))
    assert cluster.ask(files.Stat("/old")).size_bytes == size_of("abcd")
    assert text_of(cluster, "/old/a/b/x") == "ab"


def test_restore_picks_the_latest_deletion(cluster: Feeder) -> None:
    """The older file was deleted by itself, and the newer one with its folder."""
    put(cluster, "/a/x", "a")
    cluster.ok(files.Remove("/a/x"))
    put(cluster, "/saved", "b")
    cluster.ok(files.Move("/saved", "/a/x"))
    cluster.ok(files.Remove("/a", recursive=True))
    cluster.ok(files.Restore("/a/x"))
    assert text_of(cluster, "/a/x") == "b"


def test_folder_moves_atomically_and_never_into_itself(cluster: Feeder) -> None:
    put(cluster, "/a/b/x", "a")
    assert rejection_code(cluster, files.Move("/a", "/a/b/c")) == "conflict"
    assert rejection_code(cluster, files.Move("/a", "/a")) == "conflict"
    assert rejection_code(cluster, files.Move("/a", "/a/b/x/c")) == "conflict"
    cluster.ok(files.Move("/a", "/n/m"))
    assert text_of(cluster, "/n/m/b/x") == "a"
    assert rejection_code(cluster, files.Move("/a", "/again")) == "not_found"
    put(cluster, "/y", "b")
    assert rejection_code(cluster, files.Move("/y", "/n/m/b/x")) == "conflict"
    cluster.ok(files.Move("/y", "/n/m/b/x", replace=True))
    assert text_of(cluster, "/n/m/b/x") == "b"
    cluster.ok(files.Restore("/n/m/b/x", to="/back"))
    assert text_of(cluster, "/back") == "a"


def test_replacing_move_gives_the_file_an_unused_version(cluster: Feeder) -> None:
    """Otherwise a conditional write based on the replaced file would overwrite the new one."""
    put(cluster, "/a", "a")
    put(cluster, "/a", "b")
    put(cluster, "/saved", "c")
    put(cluster, "/saved", "d")
    cluster.ok(files.Move("/saved", "/a", replace=True))
    assert code_of(put(cluster, "/a", "e", expect_version=2)) == "conflict"
    assert [each.version for each in cluster.ask(files.Log("/a")).items] == [3, 1]
    assert code_of(put(cluster, "/a", "e", expect_version=3)) == "ok"


def test_folder_quota_covers_the_whole_subtree(cluster: Feeder) -> None:
    """An overwrite counts only the difference in size."""
    put(cluster, "/p/q/x", "aa")
    put(cluster, "/big", "bbb")
    cluster.ok(files.Set("/p", quota_bytes=size_of("aaa")))
    assert code_of(put(cluster, "/p/q/y", "cc")) == "limit_reached"
    assert rejection_code(cluster, files.Copy("/big", "/p/big")) == "limit_reached"
    assert rejection_code(cluster, files.Move("/big", "/p/big")) == "limit_reached"
    assert code_of(put(cluster, "/p/q/x", "ccc")) == "ok"
    assert cluster.ask(files.Policy("/p/q/z")).room_bytes == 0
    assert cluster.ask(files.Policy("/p/q/x")).room_bytes == size_of("aaa")
    with pytest.raises(Conflict, match="is a file"):
        cluster.ask(files.Policy("/p/q/x/y"))
    cluster.ok(files.Move("/p/q/x", "/p/r/x"))
    cluster.ok(files.Set("/p", quota_bytes=files.INHERITED))
    assert code_of(put(cluster, "/p/q/y", "cc")) == "ok"


def test_a_policy_is_inherited_until_a_folder_has_its_own(cluster: Feeder) -> None:
    cluster.ok(files.Mkdir("/p/q"))
    cluster.ok(files.Set("/p", copies=2, keep_ms=0))
    assert cluster.ask(files.Policy("/p/q/new/deep")).copies == 2
    cluster.ok(files.Set("/p/q", copies=5))
    assert cluster.ask(files.Policy("/p/q/new")).copies == 5
    assert cluster.ask(files.Policy("/")).copies == 3
    put(cluster, "/p/q/x", "a")
    put(cluster, "/p/q/x", "b")
    settle(cluster)
    assert [each.version for each in cluster.ask(files.Log("/p/q/x")).items] == [2]


def test_existing_chunk_moves_only_to_a_group_with_more_copies(cluster: Feeder) -> None:
    put(cluster, "/x", "a")
    five, one = 7, 0
    claimed = claim(cluster, cluster.new_id(), "ab", group=one)
    assert isinstance(claimed, Ok)
    assert claimed.value == {"groups": [GROUP, one]}
    claimed = claim(cluster, cluster.new_id(), "ab", group=five)
    assert isinstance(claimed, Ok)
    assert claimed.value == {"groups": [five, five]}
    [moved] = cluster.ask(files.Chunks(five)).items
    assert moved.hash == hash_of("a")
    assert cluster.ask(files.Chunks(GROUP)).items == []
    assert cluster.ask(files.Chunks(five, moved.revision)).items == []
    assert cluster.ask(files.Chunks(five, moved.revision, moved.hash)).items == []


@pytest.mark.parametrize(
    "path",
    [
        "",
        "a",
        "/a//b",
        "/a/",
        "/..",
        "/a/./b",
        "/a\n",
        "/" + "a" * 256,
        "/" + "é" * 128,
        "/a" * 65,
        "/a" * 600,
    ],
)
def test_invalid_path_fails_validation(path: str) -> None:
    with pytest.raises(InvalidInput):
        files.Stat(path).validate()


def test_folder_is_listed_in_pages_in_key_order(cluster: Feeder) -> None:
    for name in ("a", "a-b", "a.b", "b/x", "c"):
        put(cluster, f"/{name}", "a")
    names, after = [], ""
    while True:
        page = cluster.ask(files.List("/", after, 2))
        names += [each.name for each in page.items]
        if page.next is None:
            break
        after = page.next
    assert names == ["a", "a-b", "a.b", "b", "c"]


def test_placement_from_a_stale_revision_is_skipped(cluster: Feeder) -> None:
    first = files.Place((files.Placing(5, 0, ("m1", "m2")),))
    assert cluster.ok(first) == {"groups": [5]}
    assert cluster.ok(first) == {"groups": []}
    [group] = cluster.ask(files.Groups()).items
    assert cluster.ok(files.Place((files.Placing(5, group.revision, ("m3",), ("m1", "m2")),))) == {
        "groups": [5]
    }
