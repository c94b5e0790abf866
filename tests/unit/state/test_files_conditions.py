"""A version id never matches a later file at the same path, although its version number does."""

import msgspec
import pytest

from raftos.errors import InvalidInput
from raftos.levels import VERSION_IDS_SINCE
from raftos.state.domains import files
from raftos.state.features import required_level
from tests.unit.enabling import enabled
from tests.unit.state.files import GROUP, hash_of, put, settle


@pytest.fixture
def cluster(feeder):
    return feeder


def move_away(cluster):
    cluster.ok(files.Move("/d/f", "/away"))


def move_folder_away(cluster):
    cluster.ok(files.Move("/d", "/away"))


def delete_and_expire(cluster):
    cluster.ok(files.Set("/d", keep_ms=0))
    cluster.ok(files.Remove("/d/f"))
    settle(cluster)


def conditional_commands(condition):
    return [
        files.Remove("/d/f", expect_version=condition),
        files.Copy("/other", "/d/f", expect_version=condition),
        files.SetAttributes("/d/f", condition, mode=0o600),
    ]


def put_bundled(cluster, condition):
    upload = cluster.new_id()
    cluster.ok(files.ClaimMany(upload, GROUP, (hash_of("z"),), (1,)))
    file = files.Bundled("/d/f", 0, 1, "0" * 64, condition)
    [made] = cluster.ok(files.CommitMany(upload, (file,)))["items"]
    return made


@pytest.mark.parametrize("vacate", [move_away, move_folder_away, delete_and_expire])
@pytest.mark.parametrize("text", ["a", "b"])
def test_old_version_id_does_not_match_a_new_file(cluster, vacate, text):
    enabled(cluster.machine, VERSION_IDS_SINCE)
    put(cluster, "/other", "o")
    put(cluster, "/d/f", "a")
    old = cluster.ask(files.Stat("/d/f"))
    vacate(cluster)
    put(cluster, "/d/f", text)
    new = cluster.ask(files.Stat("/d/f"))
    assert new.version == old.version

    assert put(cluster, "/d/f", "c", old.condition).code == "conflict"
    assert put_bundled(cluster, old.condition)["code"] == "conflict"
    for result in cluster.do(*conditional_commands(old.condition)):
        assert result.code == "conflict"
    assert cluster.do(files.Copy("/d/f", "/copy", old.condition))[0].code == "not_found"
    assert cluster.ask(files.Stat("/d/f")) == new

    cluster.ok(files.Copy("/d/f", "/copy", new.condition))
    assert put_bundled(cluster, new.condition) == {"version": 2}


@pytest.mark.parametrize("level", [VERSION_IDS_SINCE - 1, VERSION_IDS_SINCE])
def test_every_query_returns_a_condition_that_the_level_accepts(cluster, level):
    enabled(cluster.machine, level)
    put(cluster, "/d/f", "a")
    condition = cluster.ask(files.Stat("/d/f")).condition
    assert isinstance(condition, str) == (level == VERSION_IDS_SINCE)
    assert cluster.ask(files.Open("/d/f")).condition == condition
    assert cluster.ask(files.List("/d")).items[0].condition == condition
    assert cluster.ask(files.Walk("/d")).items[0].condition == condition
    assert cluster.ask(files.Stat("/d")).condition == 0
    cluster.ok(files.Remove("/d/f", expect_version=condition))


def test_version_ids_need_their_level():
    upload = bytes(files.UPLOAD_BYTES)
    for command in (
        *conditional_commands("1-a"),
        files.Copy("/a", "/b", "1-a"),
        files.Commit(upload, "/a", 0, "0" * 64, "1-a"),
        files.CommitMany(upload, (files.Bundled("/a", 0, 1, "0" * 64, "1-a"),)),
        files.Join(upload, (1,), "1-a"),
        files.RestoreMany((files.RestoreItem("/a", "/b", 0, 1, 1, "1-a"),)),
    ):
        assert required_level(command) == VERSION_IDS_SINCE


def test_result_of_a_command_has_no_version_id(cluster):
    enabled(cluster.machine, VERSION_IDS_SINCE)
    put(cluster, "/f", "a")
    assert "version_id" not in msgspec.to_builtins(cluster.ok(files.Restore("/f", 1)))


@pytest.mark.parametrize("text", ["", "1", "0-a", "1-", "1-A", "1-a\n", "9" * 20 + "-a"])
def test_malformed_version_id_is_rejected(text):
    for command in (*conditional_commands(text), files.Copy("/a", "/b", text)):
        with pytest.raises(InvalidInput):
            command.validate()
