"""A listing or copy of a named prefix or folder does not look complete if grants may hide a part of it."""

from pathlib import Path

import pytest

from raftos import Client
from raftos.fsspec import RaftosFileSystem


@pytest.fixture
def ann(raftos, file_cluster, tmp_path, monkeypatch):
    """Runs the CLI as a user with the default policy, who may also read a part of `app`."""
    monkeypatch.chdir(tmp_path)
    with Client() as admin:
        admin.access.update_policy("personal", read=["kv:app/open/", "files:/app/open"])
        admin.access.put_user("ann", "user", password="a long password")
        for name in ("app/open/a", "app/closed/b", "ann/c"):
            admin.kv.put(name, "1")
        admin.files.put_many([(path, b"1") for path in ("/app/open/a", "/app/closed/b", "/home/ann/c")])
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "ann"))
    login = raftos("login", file_cluster[0], "--user", "ann", stdin=b"a long password\n")
    assert login.exit_code == 0, login.stderr
    return lambda line: raftos(*line.split())


def test_own_data_causes_no_warning(ann):
    for line in (
        "kv ls",
        "kv ls ann/",
        "kv ls ann",
        "kv ls app/open/",
        "kv export all",
        "kv export own --prefix ann/",
        "fs get -r /home/ann got",
        "fs get -r /app/open open",
        "fs sync --down /home/ann synced",
        "fs cp -r /app/open /home/ann/open",
    ):
        ran = ann(line)
        assert ran.exit_code == 0, line
        assert "grants" not in ran.stderr, line


def test_listing_of_a_filtered_prefix_warns(ann):
    for prefix in ("app/", "app", "ap"):
        ran = ann(f"kv ls {prefix} --keys-only")
        assert ran.exit_code == 0
        assert ran.stdout == "app/open/a\n"
        assert "your grants" in ran.stderr


@pytest.mark.parametrize("form", ["", "--format jsonl"])
def test_export_of_a_filtered_prefix_writes_nothing(ann, form):
    assert ann(f"kv export out --prefix app/ {form}").exit_code == 6
    assert not Path("out").exists()


@pytest.mark.parametrize("command", ["get -r", "sync --down"])
def test_copy_of_a_filtered_folder_has_the_visible_files_and_fails(ann, command):
    ran = ann(f"fs {command} /app out")
    assert ran.exit_code == 1
    assert "your grants" in ran.stderr
    assert Path("out/open/a").exists()


def test_stored_copy_of_a_filtered_folder_has_the_visible_files_and_fails(ann):
    ran = ann("fs cp -r /app /home/ann/copy")
    assert ran.exit_code == 1
    assert "your grants" in ran.stderr
    assert ann("fs cat /home/ann/copy/open/a").stdout == "1"


@pytest.fixture
def fs(ann):
    found = RaftosFileSystem(skip_instance_cache=True)
    yield found
    found.files._background.stop()


@pytest.mark.parametrize("source", ["/app", "raftos:///app/", "/ap*", ["/home/ann/c", "/app"]])
@pytest.mark.parametrize("options", [{}, {"block_size": 1 << 20}])
def test_fsspec_download_of_a_filtered_folder_has_the_visible_files_and_fails(fs, source, options):
    with pytest.raises(PermissionError, match="your grants"):
        fs.get(source, "out/", recursive=True, **options)
    assert list(Path("out").rglob("a"))


def test_fsspec_copy_of_a_filtered_folder_has_the_visible_files_and_fails(fs):
    with pytest.raises(PermissionError, match="your grants"):
        fs.cp("/app", "/home/ann/copy", recursive=True)
    assert fs.cat("/home/ann/copy/open/a") == b"1"


@pytest.mark.parametrize("source", ["/app/open", "/app/*", "/app/open/a", ["/home/ann/c", "/app/open"]])
def test_fsspec_copies_what_the_grants_cover(fs, source):
    fs.get(source, "out/", recursive=True)
    fs.copy(source, "/home/ann/copy/", recursive=True)
    assert list(Path("out").rglob("a"))
