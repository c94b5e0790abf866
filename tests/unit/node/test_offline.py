"""The offline commands: snapshot inspection, restore and quorum recovery."""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from raftos import levels
from raftos.config import Config
from raftos.consensus import snapshots
from raftos.consensus.configuration import Configuration, Peer, decode, encode
from raftos.consensus.journal.storage import FileStorage
from raftos.errors import InvalidInput, RaftosError, StartupError
from raftos.node import offline
from raftos.node.directory import DataDirectory
from raftos.state.command import encode_entry, encode_request, new_request_id
from raftos.state.domains import kv, members
from raftos.state.machine import Machine
from tests.unit.node.single_daemon import configured

OLD = Configuration((Peer("old-1", "127.0.0.1:1"), Peer("old-2", "127.0.0.1:2")), ("old-0",))


def run(*arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "raftos", *arguments], input=stdin, capture_output=True, text=True, check=False
    )


def write_config(directory: Path, config: Config) -> str:
    file = directory / "member.json"
    file.write_bytes(msgspec.json.encode(config))
    return str(file)


@pytest.mark.parametrize(
    "arguments",
    [["snapshot"], ["snapshot", "inspect"], ["snapshot", "restore", "file"], ["recover"], ["snapshot", "x"]],
)
def test_bad_usage_prints_usage_and_exits_with_2(arguments: list[str]) -> None:
    done = run(*arguments)
    assert done.returncode == 2
    assert "usage: python -m raftos" in done.stderr


@pytest.mark.parametrize(
    ("content", "sentence"),
    [
        (None, "cannot read the configuration {}: No such file or directory"),
        ("{", "the configuration {} is invalid: "),
    ],
)
def test_missing_or_invalid_configuration_is_invalid_input(
    tmp_path: Path, content: str | None, sentence: str
) -> None:
    """Offline commands exit with code 2; a daemon with the same file exits with code 1."""
    file = tmp_path / "member.json"
    if content is not None:
        file.write_text(content)
    for command in (["recover", "--yes", "test"], ["snapshot", "restore", "backup"]):
        done = run(*command, "--config", str(file))
        assert done.returncode == 2
        assert done.stderr.startswith("raftos: " + sentence.format(file))
    assert run("--config", str(file)).returncode == 1


@pytest.mark.nightly
def test_recovery_needs_data_and_the_name_of_the_cluster(tmp_path: Path) -> None:
    """The name confirms that the operator knows which cluster may lose writes."""
    config = configured(tmp_path)
    file = write_config(tmp_path, config)
    empty = run("recover", "--config", file, "--yes", "test")
    assert empty.returncode == 2
    assert "nothing to recover" in empty.stderr
    assert not Path(config.data_dir).exists()
    give_identity(config)
    for wrong in (
        run("recover", "--config", file, "--yes", "prod"),
        run("recover", "--config", file, stdin="no\n"),
    ):
        assert wrong.returncode == 2
        assert "nothing was changed" in wrong.stderr
    asked = run("recover", "--config", file, stdin="")
    assert "lost permanently" in asked.stderr
    assert "Type the cluster's name, test" in asked.stderr


def test_recovery_prompt_labels_the_names_as_initial_members(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The names come from the configuration, and the membership may have changed since."""
    config = configured(tmp_path)
    other = msgspec.structs.replace(config.voters[0], id="m2", name="n2")
    give_identity(config)
    for voters, said in (
        ((*config.voters, other), "id (initial members: n2). Make"),
        (config.voters, "id. Make"),
    ):
        with pytest.raises(InvalidInput, match="nothing was changed"):
            offline.recover(msgspec.structs.replace(config, voters=voters), None, ask=lambda: "no")
        assert said in capsys.readouterr().err


def test_recovery_is_rejected_while_the_daemon_runs(tmp_path: Path) -> None:
    config = configured(tmp_path)
    give_identity(config)
    lock = os.open(config.data_dir, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    with pytest.raises(StartupError, match="another daemon"):
        offline.recover(config, "test")
    os.close(lock)


def give_identity(config: Config) -> None:
    with DataDirectory(config) as directory:
        directory.claim()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """A snapshot of the cluster `old`, whose state has one member and one key."""
    machine = Machine(tmp_path / "old", cluster_id="old")
    commands = [members.Register("old-1", "n1", "", "127.0.0.1:1", "1", 1), kv.Put("a", b"1")]
    requests = [encode_request(new_request_id(1_000), command) for command in commands]
    machine.apply([(1, encode_entry(1_000, requests))])
    revision, state_hash = machine.revision, machine.state_hash
    machine.checkpoint()
    machine.close()
    state = next(each for each in (tmp_path / "old").iterdir() if each.suffix not in {"-wal", "-shm"})
    header = snapshots.Header(
        cluster_id="old", index=1, term=3, configuration=encode(OLD), time_ms=1_000, revision=revision,
        state_hash=state_hash, state_format=levels.FORMAT, raw_bytes=state.stat().st_size, version="0.1.0",
        created_ms=5,
    )  # fmt: skip
    made = tmp_path / "backup"
    with made.open("wb") as sink:
        snapshots.write_to(sink, header, snapshots.pieces_of(state))
    return made


def test_inspect_prints_the_header_and_detects_damage(file: Path) -> None:
    """A flipped bit after the header gives `ok: false` and exit code 1."""
    done = run("snapshot", "inspect", str(file))
    assert done.returncode == 0, done.stderr
    said = json.loads(done.stdout)
    assert said["cluster_id"] == "old"
    assert said["index"] == 1
    assert said["term"] == 3
    assert said["revision"] == 2
    assert said["ok"] is True
    assert [member["id"] for member in said["members"]] == ["old-1", "old-2"]
    damaged = bytearray(file.read_bytes())
    damaged[-100] ^= 1
    file.write_bytes(damaged)
    done = run("snapshot", "inspect", str(file))
    assert done.returncode == 1
    assert json.loads(done.stdout)["ok"] is False
    file.write_bytes(b"a poem")
    assert run("snapshot", "inspect", str(file)).stderr.startswith("raftos: ")


def test_restore_creates_the_new_clusters_snapshot(tmp_path: Path, file: Path) -> None:
    """The restored snapshot has the new cluster's id, and the voters from the configuration."""
    config = configured(tmp_path)
    done = run("snapshot", "restore", str(file), "--config", write_config(tmp_path, config))
    assert done.returncode == 0, done.stderr
    folder = Path(config.data_dir)
    assert {each.name for each in folder.iterdir()} == {"identity.json", "snapshots"}
    store = snapshots.SnapshotStore(FileStorage(folder / "snapshots"), "c1")
    newest = store.newest
    assert newest is not None
    assert newest.header.index == 1
    assert newest.header.term == 3
    assert newest.header.revision == 2
    assert decode(newest.header.configuration).voters == ("m1",)
    store.close()
    again = run("snapshot", "restore", str(file), "--config", write_config(tmp_path, config))
    assert again.returncode == 2
    assert "not empty" in again.stderr


def test_interrupted_restore_can_be_repeated(tmp_path: Path, file: Path) -> None:
    """Neither a partial state nor a failed restore of a damaged file blocks the next attempt."""
    config = configured(tmp_path)
    give_identity(config)
    (Path(config.data_dir) / offline.RESTORING).mkdir()
    (Path(config.data_dir) / offline.RESTORING / "state.db").write_text("half")
    whole = file.read_bytes()
    file.write_bytes(whole[:-1])
    with pytest.raises(snapshots.CorruptSnapshot):
        offline.restore(file, config)
    assert not (Path(config.data_dir) / "snapshots").exists()
    file.write_bytes(whole)
    assert offline.restore(file, config).revision == 2


@pytest.mark.parametrize(
    ("limit", "most", "sentence"),
    [
        ("LEVEL", 0, "feature level 1, and this version supports up to 0"),
        ("FORMAT", 3, "this version of raftos supports 3"),
    ],
)
def test_snapshot_of_a_newer_version_is_not_restored(
    tmp_path: Path, file: Path, monkeypatch: pytest.MonkeyPatch, limit: str, most: int, sentence: str
) -> None:
    """Otherwise it would fail only at startup. A version that supports it can still restore it."""
    config = configured(tmp_path)
    monkeypatch.setattr(levels, limit, most)
    with pytest.raises(RaftosError, match=sentence):
        offline.restore(file, config)
    assert not (Path(config.data_dir) / "snapshots").exists()
    monkeypatch.undo()
    assert offline.restore(file, config).revision == 2


def test_restore_requires_an_initial_member_and_an_empty_directory(tmp_path: Path) -> None:
    """Both checks run before anything is read or written."""
    config = configured(tmp_path)
    with pytest.raises(InvalidInput, match="joined later"):
        offline.restore(tmp_path / "none", msgspec.structs.replace(config, joined=True))
    Path(config.data_dir).mkdir()
    (Path(config.data_dir) / "thesis.txt").write_text("mine")
    with pytest.raises(InvalidInput, match=r"thesis\.txt"):
        offline.restore(tmp_path / "none", config)
    shutil.rmtree(config.data_dir)
