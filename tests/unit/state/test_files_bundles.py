"""Bundles: many small files written with two commands, each file validated separately."""

from __future__ import annotations

import pytest

from raftos.errors import InvalidInput
from raftos.state.command import Rejected
from raftos.state.domains import files
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder
from tests.unit.state.files import chunks_known, claim, commit, hash_of, put_many, settle

SHA256 = "0" * 64


@pytest.fixture
def cluster(feeder: Feeder) -> Feeder:
    enabled(feeder.machine)
    return feeder


def bundle(cluster: Feeder, text: str) -> bytes:
    upload = cluster.new_id()
    cluster.ok(files.ClaimMany(upload, 2, tuple(map(hash_of, text)), (5,) * len(text)))
    return upload


def test_rejected_file_does_not_block_the_rest_of_the_bundle(cluster: Feeder) -> None:
    """The conflict may be with an earlier file of the bundle. A rejected file's chunk is released."""
    made = put_many(cluster, {"/a/x": "a", "/a/x/y": "b", "/a/z": "c", "/a": "d", "/b/c/d": "e"})
    assert [each.get("code", "") for each in made] == ["", "conflict", "", "conflict", ""]
    assert [each.get("version") for each in made] == [1, None, 1, None, 1]
    settle(cluster)
    assert chunks_known(cluster) == set("ace")
    assert cluster.ask(files.Stat("/a")).files == 2


def test_quota_counts_earlier_files_of_the_same_bundle(cluster: Feeder) -> None:
    cluster.ok(files.Mkdir("/a/b"))
    cluster.ok(files.Set("/a", quota_bytes=2 * files.CHUNK_BYTES))
    made = put_many(cluster, {"/a/b/1": "a", "/a/2": "b", "/a/b/3": "c", "/4": "d"})
    assert [each.get("code", "") for each in made] == ["", "", "limit_reached", ""]


def test_bundled_file_behaves_like_any_other_file(cluster: Feeder) -> None:
    put_many(cluster, {"/a": "a"})
    upload = bundle(cluster, "bb")
    items = (files.Bundled("/a", 1, 5, SHA256, 1, {"kind": "text"}), files.Bundled("/b", 0, 5, SHA256, 1))
    made = cluster.ok(files.CommitMany(upload, items, "ann"))["items"]
    assert made[0] == {"version": 2}
    assert made[1]["code"] == "conflict"
    opened = cluster.ask(files.Open("/a"))
    assert opened.size_bytes == 5
    assert opened.headers == {"kind": "text"}
    assert cluster.ask(files.Segment(opened.content)).hashes == [hash_of("b")]
    assert {each.hash for each in cluster.ask(files.Chunks(2)).items} == {hash_of("a"), hash_of("b")}
    assert [each.author for each in cluster.ask(files.Log("/a")).items] == ["ann", "ann"]


def test_wrong_size_in_another_claim_does_not_affect_the_file(cluster: Feeder) -> None:
    cluster.ok(files.ClaimMany(cluster.new_id(), 2, (hash_of("a"),), (1,)))
    cluster.ok(files.CommitMany(bundle(cluster, "a"), (files.Bundled("/a", 0, 5, SHA256),)))
    assert cluster.ask(files.Stat("/a")).size_bytes == 5


def test_uncommitted_bundle_expires_after_an_hour(cluster: Feeder) -> None:
    upload = bundle(cluster, "ab")
    assert chunks_known(cluster) == {"a", "b"}
    cluster.now_ms += files.UPLOAD_MS
    settle(cluster)
    assert chunks_known(cluster) == set()
    [late] = cluster.do(files.CommitMany(upload, (files.Bundled("/a", 0, 5, SHA256),)))
    assert isinstance(late, Rejected)
    assert late.code == "not_found"


def test_bundle_and_plain_upload_are_not_interchangeable(cluster: Feeder) -> None:
    upload, other = bundle(cluster, "ab"), cluster.new_id()
    claim(cluster, other, "a")
    rejected = [
        commit(cluster, upload, "/a", "ab"),
        claim(cluster, upload, "ab"),
        *cluster.do(files.CommitMany(other, (files.Bundled("/a", 0, 5, SHA256),))),
        *cluster.do(files.ClaimMany(other, 2, (hash_of("a"),), (5,))),
        *cluster.do(files.CommitMany(upload, (files.Bundled("/a", 2, 5, SHA256),))),
    ]
    assert [result.code for result in rejected if isinstance(result, Rejected)] == ["conflict"] * 5


def test_bundle_with_duplicates_or_too_many_folders_is_invalid() -> None:
    deep = "/a" * 60
    for items in (
        (files.Bundled("/a", 0, 5, SHA256), files.Bundled("/a", 1, 5, SHA256)),
        (files.Bundled("/a", 0, 5, SHA256), files.Bundled("/b", 0, 5, SHA256)),
        tuple(files.Bundled(f"/{number}{deep}/x", number, 5, SHA256) for number in range(3)),
    ):
        with pytest.raises(InvalidInput):
            files.CommitMany(b"u" * 16, items).validate()
