"""A daemon that cannot start prints a one-line error, exits with 1, and changes nothing.

Each case breaks one thing, starts the daemon, and compares its data directory before and after. The directory
comes from a member that was stopped, or from one that was killed and left a SQLite write-ahead log.

Files are compared byte by byte, except the state's: SQLite may checkpoint the write-ahead log, which changes
both files but not their logical content. So the state's content is compared, and also its bytes if it belongs
to another cluster or version.
"""

from __future__ import annotations

import json
import shutil
import socket
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.harness.daemons import Cluster, running_cluster
from tests.cluster.harness.disks import fill, mounted
from tests.state_rows import all_rows
from tests.waiting import wait_until

pytestmark = pytest.mark.nightly

REFUSED_WITHIN_S = 20.0
stopped_or_killed = pytest.mark.parametrize("origin", ["stopped", "killed"], indirect=True)
Tree = dict[str, bytes | None]


def tree_of(folder: Path) -> Tree:
    """Return every path under `folder` with its content; directories map to None.

    SQLite's `-shm` file, which any reader recreates, and an empty write-ahead log are omitted.
    """
    found: Tree = {}
    for path in sorted(folder.rglob("*")):
        content = path.read_bytes() if path.is_file() else None
        if not path.name.endswith("-shm") and not (path.name.endswith("-wal") and content == b""):
            found[str(path.relative_to(folder))] = content
    return found


def content_of(state: Path) -> list[str]:
    """Dump a copy of the state database, including its write-ahead log."""
    with tempfile.TemporaryDirectory() as elsewhere:
        shutil.copytree(state, elsewhere, dirs_exist_ok=True)
        with closing(sqlite3.connect(Path(elsewhere) / "state.sqlite3")) as db:
            return [repr(each) for each in all_rows(db).items()]


class Used:
    """The data directory of a one-member cluster that was used before, and its configuration."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.member = cluster.members[0]
        self.data_dir = cluster.dev.home(self.member).data
        self.config_file = cluster.dev.home(self.member).config_file

    @property
    def journal(self) -> Path:
        """The journal's only segment file."""
        [segment] = (self.data_dir / "journal").iterdir()
        return segment

    @property
    def state(self) -> Path:
        return self.data_dir / "state" / "state.sqlite3"

    def configure(self, **changes: Any) -> Path:
        """Write a copy of the member's configuration with `changes`, and return its path."""
        other = self.config_file.with_name("other.json")
        other.write_text(json.dumps(json.loads(self.config_file.read_text()) | changes))
        return other

    def fails_to_start(self, config: Path | None = None, *, same_bytes: bool = False) -> str:
        """Assert that the daemon fails to start and leaves its data unchanged; return the error message."""
        before, content = tree_of(self.data_dir), content_of(self.state.parent)
        message = startup_error(config or self.config_file)
        changed = set(dict(before.items() ^ tree_of(self.data_dir).items()))
        if not same_bytes:
            changed -= {f"state/{self.state.name}", f"state/{self.state.name}-wal"}
        assert not changed, f"refused ({message}), but changed {sorted(changed)}"
        assert content_of(self.state.parent) == content, message
        return message

    def works_again(self) -> None:
        """Assert that the member now starts and still has its data."""
        self.cluster.start()
        self.has_everything()

    def has_everything(self) -> None:
        with self.cluster.client() as client:
            assert client.kv.get("kept").value == b"1"


def startup_error(config: Path) -> str:
    """Run the daemon, assert that it exits with 1 and a one-line error, and return that line."""
    done = subprocess.run(
        [sys.executable, "-m", "raftos", "--config", str(config)],
        cwd=config.parent,
        check=False,
        capture_output=True,
        text=True,
        timeout=REFUSED_WITHIN_S,
    )
    assert done.returncode == 1, done
    assert done.stdout == ""
    [message] = done.stderr.splitlines()
    assert message.startswith("raftos: "), message
    assert "Traceback" not in message
    return message


@pytest.fixture(scope="module")
def origin(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A member with some data that was killed, or `stopped`. A copy of its files is saved in `copy`."""
    with running_cluster(tmp_path_factory.mktemp("origin"), 1) as made:
        made.start()
        with made.client() as client:
            client.kv.put("kept", "1")
            for number in range(20):
                client.kv.put(f"filling/{number}", "x" * 1000)
        if getattr(request, "param", "killed") == "stopped":
            made.stop()
        else:
            made.kill(*made.members)
        shutil.copytree(made.dev.directory, made.directory / "copy")
        yield made


@pytest.fixture
def used(origin: Cluster) -> Iterator[Used]:
    """The `origin` member, with its files restored from the saved copy."""
    shutil.rmtree(origin.dev.directory)
    shutil.copytree(origin.directory / "copy", origin.dev.directory)
    yield Used(origin)
    origin.kill(*origin.members)


def test_second_daemon_on_one_data_directory_is_rejected(used: Used) -> None:
    """The first daemon is paused so that its files stay unchanged, and works afterwards."""
    used.works_again()
    used.cluster.pause(used.member)
    assert "another daemon uses the data directory" in used.fails_to_start()
    other = used.configure(api_address="127.0.0.1:0", peer_address="127.0.0.1:0")
    assert "another daemon uses the data directory" in used.fails_to_start(other)
    used.cluster.resume(used.member)
    with used.cluster.client() as client:
        assert client.kv.put("kept", "2").version == 2


@stopped_or_killed
@pytest.mark.parametrize("port", ["api_port", "peer_port"])
def test_port_in_use_is_reported(used: Used, port: str) -> None:
    number = getattr(used.member, port)
    with socket.create_server(("127.0.0.1", number)):
        assert str(number) in used.fails_to_start()
    used.works_again()


def test_start_that_fails_late_is_not_counted_as_a_crash(used: Used) -> None:
    """The DNS server is one of the last parts to start."""
    record = used.data_dir / "restarts.json"
    before = record.read_bytes()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        assert address in startup_error(used.configure(dns_listen=address, log_level="error"))
    assert record.read_bytes() == before


def test_file_in_place_of_data_directory_is_reported(used: Used, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("precious")
    assert str(file) in used.fails_to_start(used.configure(data_dir=str(file)))
    assert str(file) in used.fails_to_start(used.configure(data_dir=str(file / "data")))
    assert file.read_text() == "precious"


@pytest.mark.root
def test_read_only_data_directory_is_reported(used: Used, tmp_path: Path) -> None:
    """A read-only mount is the only way to deny writes to root."""
    folder = tmp_path / "read-only"
    with mounted(folder, "ro"):
        message = used.fails_to_start(used.configure(data_dir=str(folder)))
        assert "Read-only file system" in message
        assert list(folder.iterdir()) == []


@pytest.mark.root
@pytest.mark.parametrize("spare_kib", [0, 8, 64])
def test_new_member_reports_a_full_disk(used: Used, spare_kib: int) -> None:
    """The disk has no space, or only enough for the first files. The member starts once space is freed."""
    used.config_file.with_suffix(".begun").unlink()  # Make it a member that has never started.
    # The empty tables take 0.7 MiB, and SQLite can hold them in both the database and its write-ahead log.
    with mounted(used.data_dir, "size=2m"):
        filler = used.data_dir / "filler"
        fill(filler, spare_bytes=spare_kib * 1024)
        assert str(used.data_dir) in startup_error(used.config_file)
        filler.unlink()
        used.cluster.start()
        used.cluster.kill(used.member)


@pytest.mark.root
def test_empty_replacement_disk_is_rejected(used: Used) -> None:
    """With its disk unmounted or replaced, the member would start without its log and votes."""
    with mounted(used.data_dir, "size=4m"):
        message = startup_error(used.config_file)
        assert "the journal of this member is missing" in message
        assert "do not restore" in message
    used.works_again()


@pytest.mark.root
@stopped_or_killed
def test_existing_member_reports_a_full_disk(used: Used, tmp_path: Path) -> None:
    """The daemon exits or reports that it is not ready. Once space is freed, it has all its data."""
    moved = shutil.move(used.data_dir, tmp_path / "moved")
    with mounted(used.data_dir, "size=4m"):
        shutil.copytree(moved, used.data_dir, dirs_exist_ok=True)
        filler = used.data_dir / "filler"
        fill(filler)
        used.cluster.spawn(used.member)
        wait_until("the daemon exits or reports a full disk", lambda: reports_failure(used))
        filler.unlink()
        if used.cluster.is_running(used.member):
            used.cluster.wait_ready()
        else:
            used.cluster.forgive("raftos: cannot open the state")
            used.cluster.start()
        used.has_everything()
        used.cluster.kill(used.member)


def reports_failure(used: Used) -> bool:
    """Whether the daemon has exited with an error message, or is running and reports a full disk."""
    if not used.cluster.is_running(used.member):
        last = used.cluster.log(used.member).splitlines()[-1]
        assert last.startswith("raftos: "), last
        assert "disk is full" in last or "No space left" in last, last
        return True
    answer = used.cluster.ask(used.member, "/readyz")
    return answer is not None and answer.status == 503 and b"full" in answer.body


@stopped_or_killed
@pytest.mark.parametrize("part", [0.3, 0.9])
def test_corrupt_journal_is_rejected(used: Used, part: float) -> None:
    """One byte is corrupt. The error names the file and the remedy."""
    content = bytearray(used.journal.read_bytes())
    written = len(content.rstrip(b"\0"))
    content[int(written * part)] ^= 0xFF
    used.journal.write_bytes(content)
    message = used.fails_to_start()
    assert used.journal.name in message
    assert "new id" in message


@stopped_or_killed
def test_missing_journal_is_rejected(used: Used) -> None:
    """A member without its journal has lost its votes, so it must not start with an empty one."""
    original = used.journal.read_bytes()
    segment = used.journal
    segment.unlink()
    assert "the journal of this member is missing" in used.fails_to_start()
    segment.write_bytes(original)
    used.works_again()


@pytest.mark.parametrize("field", ["cluster_id", "member_id"])
def test_data_directory_of_another_cluster_or_member_is_rejected(used: Used, field: str) -> None:
    config = json.loads(used.config_file.read_text())
    own = config["voters"][0]
    voters = [own, {**own, "id": "another", "name": "n9"}]
    message = used.fails_to_start(used.configure(voters=voters, **{field: "another"}))
    assert "belongs to" in message
    used.works_again()


@stopped_or_killed
def test_state_of_another_cluster_is_rejected(used: Used) -> None:
    change_state(used, "UPDATE machine SET cluster_id = 'another'")
    assert "belongs to cluster 'another'" in used.fails_to_start(same_bytes=True)


def test_newer_data_directory_format_is_rejected(used: Used) -> None:
    identity = used.data_dir / "identity.json"
    original = identity.read_text()
    identity.write_text(json.dumps(json.loads(original) | {"format": 99, "and": "something new"}))
    assert "format 99" in used.fails_to_start()
    identity.write_text(original)
    used.works_again()


@stopped_or_killed
def test_newer_state_format_is_rejected(used: Used) -> None:
    change_state(used, "UPDATE machine SET format = 99")
    assert "format 99" in used.fails_to_start(same_bytes=True)


def change_state(used: Used, statement: str) -> None:
    """Run SQL on the state database, and leave a write-ahead log only if there was one before."""
    before = tree_of(used.data_dir / "state")
    with closing(sqlite3.connect(used.state, isolation_level=None)) as db:
        db.execute(statement)
        inside = tree_of(used.data_dir / "state")
    if f"{used.state.name}-wal" in before:
        for name, content in inside.items():
            (used.state.parent / name).write_bytes(content or b"")


def test_missing_or_damaged_identity_is_rejected(used: Used) -> None:
    identity = used.data_dir / "identity.json"
    original = identity.read_bytes()
    identity.unlink()
    assert "identity.json" in used.fails_to_start()
    for damaged in (b"", b"{}", b"\xff"):
        identity.write_bytes(damaged)
        assert "identity.json" in used.fails_to_start()
    identity.write_bytes(original)
    used.works_again()


def test_missing_exposed_or_malformed_secret_is_rejected(used: Used) -> None:
    """The error never contains the secret."""
    secret = used.cluster.dev.secret_file
    original = secret.read_text()
    secret.chmod(0o644)
    assert f"chmod 600 {secret}" in used.fails_to_start()
    secret.chmod(0o600)
    for wrong in ("", original[:-2], "zz" * 32):
        secret.write_text(wrong)
        message = used.fails_to_start()
        assert "32 bytes as hex" in message
        assert len(wrong) < 3 or wrong not in message
    secret.unlink()
    assert str(secret) in used.fails_to_start()
    secret.touch(mode=0o600)
    secret.write_text(original)
    used.works_again()


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"api_address": "0.0.0.0:4001", "tls": False}, "loopback"),
        ({"peer_address": "192.0.2.1:4001", "tls": False}, "loopback"),
        ({"api_address": "0.0.0.0:4001", "tls": True}, "advertised_endpoint"),
        ({"api_address": "127.0.0.1:99999"}, "host:port"),
        ({"voters": []}, "not among the voters"),
        ({"election_timeout_ms": "soon"}, "election_timeout_ms"),
        ({"electoin_timeout_ms": 100}, "electoin_timeout_ms"),
        ({"secret_file": None}, "secret_file"),
        ({"log_level": "loud"}, "log_level"),
    ],
)
def test_invalid_setting_is_named(used: Used, changes: dict[str, Any], says: str) -> None:
    assert says in used.fails_to_start(used.configure(**changes))


def test_unreadable_configuration_is_reported(used: Used) -> None:
    missing = used.config_file.with_name("missing.json")
    assert str(missing) in used.fails_to_start(missing)
    other = used.configure()
    for text in ("", "{", "[]"):
        other.write_text(text)
        assert str(other) in used.fails_to_start(other)
    assert str(used.config_file.parent) in used.fails_to_start(used.config_file.parent)
