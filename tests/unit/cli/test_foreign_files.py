"""Commands leave alone the user's files and mounts near what they write or delete."""

import pytest

from raftos import config
from raftos.dev.cluster import DevCluster
from raftos.encryption import tree
from raftos.host import retained


@pytest.mark.parametrize("name", ["out", "é" * 125], ids=["short", "long"])
@pytest.mark.parametrize("command", ["snapshot save", "kv export --format jsonl", "ledger export"])
def test_similar_names_survive_an_export(raftos, cluster, tmp_path, command, name):
    assert raftos("kv", "put", "a", "1").exit_code == 0
    folder = tmp_path / "exports"
    folder.mkdir()
    mine = {folder / f"{name}.part", folder / f"{name}.new"}
    for file in mine:
        file.write_text("mine")
    done = raftos(*command.split(), str(folder / name))
    assert done.exit_code == 0, done.stderr
    assert set(folder.iterdir()) == {folder / name, *mine}
    assert {file.read_text() for file in mine} == {"mine"}


@pytest.fixture
def dev(tmp_path):
    made = DevCluster.create(tmp_path / "dev", 2)
    made.assign_ports(None)
    return made


def test_draft_of_a_configuration_survives(dev):
    file = dev.home(dev.members[0]).config_file
    draft = file.with_name("member.json.new")
    draft.write_text("mine")
    config.save(file, config.load(file))
    assert draft.read_text() == "mine"


@pytest.mark.root
def test_dev_purge_deletes_nothing_while_there_is_a_mount(dev, bind_mount):
    first, second = map(dev.home, dev.members)
    file = bind_mount(second.data / "agent/volumes/a/shared")
    with pytest.raises(OSError, match="unmount"):
        dev.purge()
    with pytest.raises(OSError, match="unmount"):
        dev.leave(dev.members[1], purge=True)
    assert file.exists()
    assert first.config_file.exists()
    assert len(DevCluster.open(dev.directory).members) == 2


@pytest.mark.root
@pytest.mark.parametrize("point", [".", "data", "data/files"])
def test_dev_purge_empties_a_nodes_own_disk(dev, bind_mount, point):
    file = bind_mount(dev.home(dev.members[0]).folder / point)
    dev.purge()
    assert not file.exists()


@pytest.mark.root
@pytest.mark.parametrize(
    "action",
    [
        lambda data: retained.delete(data, retained.PURGED),
        lambda data: retained.set_aside(data, "old"),
        lambda data: list(tree.entries(data)),
        tree.delete,
    ],
    ids=["purge", "set aside", "encrypt", "delete original"],
)
def test_mount_in_a_data_directory_is_not_emptied(tmp_path, bind_mount, action):
    file = bind_mount(tmp_path / "data/snapshots")
    with pytest.raises(OSError, match="unmount"):
        action(tmp_path / "data")
    assert file.exists()
