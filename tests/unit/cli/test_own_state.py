"""No upload of a tree includes `RAFTOS_HOME`, or the state of a two-way sync."""

import io
import tarfile
from pathlib import Path

import pytest

from raftos.client.files.excludes import Excludes
from raftos.client.jobs.package import Package
from raftos.client.jobs.tree import project_files
from raftos.client.sessions import transfer
from raftos.fsspec import RaftosFileSystem
from tests.trees import write

pytestmark = pytest.mark.usefixtures("file_cluster")
OWN = "laptop/.local/state/raftos"


@pytest.fixture(autouse=True)
def _laptop(file_cluster, home, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write({"laptop/notes": "notes", "laptop/proj/.raftos-sync/trash/old": "old", f"{OWN}/token": "secret"})
    if (home / "contexts.json").exists():
        write({f"{OWN}/contexts.json": (home / "contexts.json").read_text()})
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / OWN))


def stored_files(raftos):
    return raftos("fs", "find", "/laptop", "--type", "file").stdout.split()


@pytest.mark.parametrize("command", ["sync --include *", "sync --both", "put -r"])
def test_upload_leaves_out_the_login_and_says_so(raftos, command):
    done = raftos("fs", *command.split(), "laptop", "/laptop")
    assert done.exit_code == 0, done.stderr
    assert "logins" in done.stderr
    assert stored_files(raftos) == ["/laptop/notes"]


def test_excluded_login_needs_no_warning(raftos):
    assert not raftos("fs", "sync", "--exclude", ".local", "laptop", "/laptop").stderr


def test_stored_state_is_not_downloaded(raftos):
    for path in (".raftos-sync/id", "sub/.RAFTOS-SYNC/id", ".local/state/raftos/token"):
        raftos("fs", "put", "-", f"/laptop/{path}", stdin=b"of another host")
    assert raftos("fs", "sync", "--both", "laptop", "/laptop").exit_code == 0
    assert not [
        each for each in Path("laptop").rglob("*") if each.is_file() and b"another host" in each.read_bytes()
    ]


def test_import_of_keys_leaves_it_out(raftos):
    assert raftos("kv", "import", "laptop").exit_code == 0
    assert raftos("kv", "ls", "-o", "name").stdout.split() == ["notes"]


@pytest.mark.parametrize("options", [{}, {"mode": "overwrite"}])
def test_fsspec_leaves_it_out(raftos, options):
    RaftosFileSystem(skip_instance_cache=True).put("laptop", "/laptop", recursive=True, **options)
    assert stored_files(raftos) == ["/laptop/notes"]


def test_project_leaves_it_out():
    assert list(project_files(Path("laptop"), Excludes()).sent) == ["notes"]


def test_input_of_a_job_leaves_it_out(tmp_path):
    write({"job.sh": "true"})
    package = Package("job.sh", [], inputs=["laptop"], directory=tmp_path)
    assert [name for name, path in package.sources.items() if path.is_file()] == ["laptop/notes"]


def test_copy_to_a_session_leaves_it_out():
    stream = io.BytesIO()
    transfer._pack(Path("laptop"), stream)
    with tarfile.open(fileobj=io.BytesIO(stream.getvalue())) as archive:
        assert [each.name for each in archive if each.isfile()] == ["item/notes", "complete"]
