"""Tests of `raftos fs`: destinations, patterns, pipes, sync and exit codes."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftos import Client
from raftos.errors import InvalidInput
from raftos.fsspec import RaftosFileSystem
from tests.trees import read
from tests.unit.cli.conftest import Raftos

pytestmark = pytest.mark.usefixtures("file_cluster")


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create a directory with some files, and make it the working directory."""
    made = tmp_path / "here"
    (made / "site" / "img").mkdir(parents=True)
    for name in ("a.md", "b.md", "site/index.html", "site/img/logo"):
        (made / name).write_text(name)
    monkeypatch.chdir(made)
    return made


def names(raftos: Raftos, *arguments: str) -> list[str]:
    return raftos("fs", "ls", *arguments, "-o", "name").stdout.splitlines()


def test_final_slash_does_not_name_a_file(raftos: Raftos, folder: Path) -> None:
    raftos("fs", "put", "a.md", "/x")
    assert raftos("fs", "rm", "-r", "/x/").exit_code == 2
    assert names(raftos, "/") == ["x"]


def test_put_and_get_resolve_destinations_like_cp(raftos: Raftos, folder: Path) -> None:
    assert raftos("fs", "put", "a.md", "/x.md").exit_code == 0
    assert raftos("fs", "put", "a.md", "b.md", "docs").exit_code == 0
    assert raftos("fs", "put", "b.md", "/docs").exit_code == 0
    assert raftos("fs", "put", "site", "/").exit_code == 2
    assert raftos("fs", "put", "-r", "site", "/www").exit_code == 0
    assert names(raftos) == ["docs", "www", "x.md"]
    assert names(raftos, "/docs/*.md") == ["/docs/a.md", "/docs/b.md"]
    assert names(raftos, "/**/l*o") == ["/www/img/logo"]
    assert raftos("fs", "get", "-r", "/www", "back").exit_code == 0
    assert (folder / "back" / "img" / "logo").read_text() == "site/img/logo"
    assert raftos("fs", "get", "/docs/*", "both/").exit_code == 0
    assert sorted(each.name for each in (folder / "both").iterdir()) == ["a.md", "b.md"]


def test_two_files_with_the_same_destination_are_rejected(raftos: Raftos, folder: Path) -> None:
    (folder / "site" / "a.md").write_text("another")
    put = raftos("fs", "put", "a.md", "site/a.md", "/docs/")
    assert put.exit_code == 2
    assert "a.md" in put.stderr
    assert raftos("fs", "put", "a.md", "/x/a.md").exit_code == 0
    assert raftos("fs", "put", "b.md", "/y/a.md").exit_code == 0
    get = raftos("fs", "get", "/x/a.md", "/y/a.md", "both/")
    assert get.exit_code == 2
    assert "a.md" in get.stderr


def test_pipes_versions_json_output_and_exit_codes(raftos: Raftos, folder: Path) -> None:
    put = raftos("fs", "put", "-", "/n/a", "-o", "json", stdin=b"one")
    assert json.loads(put.stdout).keys() == {"path", "version", "size_bytes", "sha256", "sent_bytes"}
    assert raftos("fs", "put", "-", "/n/a", stdin=b"two").exit_code == 0
    assert raftos("fs", "cat", "/n/a").stdout == "two"
    assert raftos("fs", "cat", "/n/a", "--version", "1").stdout == "one"
    assert raftos("fs", "rm", "/n").exit_code == 4
    assert raftos("fs", "rm", "/n/a").exit_code == 0
    assert raftos("fs", "cat", "/n/a").exit_code == 3
    log = json.loads(raftos("fs", "log", "/n/a", "-o", "json").stdout)
    assert [(each["version"], each["deleted"]) for each in log] == [(3, True), (2, False), (1, False)]
    assert raftos("fs", "restore", "/n/a").exit_code == 0
    known = json.loads(raftos("fs", "stat", "/n/a", "-o", "json").stdout)
    assert known["version"] == 4
    assert known["copies"] == 3
    assert len(known["replicas"]) >= 2, "a majority has it, and the third fetches it"


def test_quota_accepts_units_and_is_enforced(raftos: Raftos, folder: Path) -> None:
    assert raftos("fs", "mkdir", "/q").exit_code == 0
    known = raftos("fs", "set", "/q", "--quota", "1KB", "--keep", "30d", "--copies", "2", "-o", "json")
    assert json.loads(known.stdout)["quota_bytes"] == 1_000
    (folder / "big").write_bytes(bytes(1_001))
    refused = raftos("fs", "put", "big", "/q/")
    assert refused.exit_code == 1
    assert "raftos fs set" in refused.stderr
    assert raftos("fs", "set", "/q", "--inherit").exit_code == 0
    assert raftos("fs", "put", "big", "/q/").exit_code == 0


def test_retained_quota_is_shown_and_enforced(raftos: Raftos, folder: Path) -> None:
    (folder / "big").write_bytes(bytes(1_001))
    raftos("fs", "put", "big", "/kept/big")
    assert raftos("fs", "set", "/kept", "--retained-quota", "1KB").exit_code == 0
    assert raftos("fs", "rm", "/kept/big").exit_code == 0
    usage = json.loads(raftos("fs", "du", "/kept", "-o", "json").stdout)
    assert usage["retained_quota_bytes"] == 1_000
    assert usage["charged_bytes"] == 1_001
    assert "fs purge" in raftos("fs", "put", "big", "/kept/").stderr
    assert raftos("fs", "set", "/kept", "--inherit").exit_code == 0
    assert raftos("fs", "put", "big", "/kept/").exit_code == 0


def test_existing_path_is_not_a_pattern(raftos, folder):
    for path, source in {"/g/r1": "a.md", "/g/r[1]": "b.md", "/[g]/x": "b.md"}.items():
        raftos("fs", "put", source, path)
    assert raftos("fs", "cat", "/g/r[1]").stdout == "b.md"
    assert names(raftos, "/[g]/*") == ["/[g]/x"]
    assert names(raftos, "/[g]") == ["x"]
    assert raftos("fs", "rm", "/g/r[1]").exit_code == 0
    assert raftos("fs", "rm", "-r", "/[g]").exit_code == 0
    for deleted in ("/g/r[1]", "/[g]"):
        assert "there is no file" in raftos("fs", "rm", "-r", deleted).stderr
    assert names(raftos, "/g") == ["r1"]
    assert names(raftos, "/g/r[0-9]") == ["/g/r1"]
    assert raftos("fs", "cat", "/g/r[1]", "--version", "1").stdout == "b.md"


def test_skipped_entries_are_named_and_not_deleted(raftos, folder):
    raftos("fs", "sync", "site", "/www")
    (folder / "site/img").symlink_to((folder / "site/img").rename(folder / "moved"))
    (folder / "site/index.html").unlink()
    (folder / "site/index.html").symlink_to("nowhere")
    os.mkfifo(folder / "site/pipe")
    for command in (("sync", "--delete", "site", "/www"), ("put", "-r", "site", "/copy")):
        done = raftos("fs", *command)
        assert done.exit_code == 1
        assert all(f"site/{name}" in done.stderr for name in ("img", "index.html", "pipe"))
    assert names(raftos, "/www/**/*") == ["/www/img", "/www/img/logo", "/www/index.html"]


def test_sync_delete_makes_trees_equal_when_kinds_change(raftos, folder):
    site = folder / "site"
    (site / "empty/deeper").mkdir(parents=True)
    (site / "emptied").mkdir()
    (site / "emptied/f").write_text("f")
    raftos("fs", "sync", "site", "/www")
    shutil.rmtree(site)
    (site / "index.html").mkdir(parents=True)
    (site / "emptied").mkdir()
    for name in ("index.html/y", "img"):
        (site / name).write_text(name)
    assert raftos("fs", "sync", "site", "/www").exit_code == 4
    assert raftos("fs", "sync", "site", "/www", "--delete").exit_code == 0
    assert raftos("fs", "tree", "/www").stdout.split() == [
        "/www/emptied/",
        "/www/img",
        "/www/index.html/",
        "/www/index.html/y",
    ]


@pytest.mark.parametrize(
    "command",
    [
        ("set", "", "--keep", "1s"),
        ("set", "/", "--keep", "5"),
        ("sync", "site", "", "--delete"),
        ("put", "-r", "", "/upl"),
        ("put", "a.md", "-"),
        ("put", "a.md", "-", "/docs/"),
        ("get", "-", "here"),
        ("purge", "", "--yes"),
        ("restore", "", "--at", "1m"),
        ("rm", "/kept", "\u2014context", "staging"),
        ("mv", "/kept", "/b", "\u2014force"),
    ],
)
def test_mistaken_arguments_change_nothing(raftos, folder, command):
    raftos("fs", "put", "a.md", "/kept")
    assert raftos("fs", *command).exit_code == 2
    assert names(raftos) == ["kept"]
    assert json.loads(raftos("fs", "stat", "/", "-o", "json").stdout)["keep_ms"] is None


def attributes(root):
    return {
        each.relative_to(root): (each.stat().st_mode, each.stat().st_mtime_ns)
        for each in (root, *root.rglob("*"))
    }


@pytest.mark.parametrize(("up", "down"), [("sync", "sync --down"), ("put -r", "get -r")])
def test_modes_times_and_empty_directories_survive_but_not_setuid(raftos, folder, up, down):
    site = folder / "site"
    (site / "empty").mkdir(0o700)
    (site / "zero").touch(0o600)
    (site / "img").chmod(0o555)
    (site / "index.html").chmod(0o6755)
    os.utime(site / "img/logo", ns=(0, -1_000_000_001))
    assert raftos("fs", *up.split(), "site", "/www").exit_code == 0
    assert raftos("fs", *down.split(), "/www", "back").exit_code == 0
    (site / "index.html").chmod(0o755)
    assert attributes(folder / "back") == attributes(site)
    (site / "zero").chmod(0o640)
    for arguments in (("site", "/www"), ("--down", "/www", "back")):
        done = json.loads(raftos("fs", "sync", *arguments, "-o", "json").stdout)
        assert done["sent"] == 0
        assert done["updated"] == 1
        assert json.loads(raftos("fs", "sync", "-n", *arguments, "-o", "json").stdout)["changes"] == []
    assert attributes(folder / "back") == attributes(site)


def test_dry_run_changes_nothing_and_excluded_files_are_not_deleted(raftos, folder):
    assert "send   img/logo" in raftos("fs", "sync", "-n", "site", "/www").stdout
    assert names(raftos) == []
    raftos("fs", "sync", "site", "/www", "--exclude", "img/")
    (folder / "site/img/x.o").touch()
    before = attributes(folder)
    down = ("fs", "sync", "--down", "--delete", "--force", "--exclude", "*.o")
    assert "delete img/logo" in raftos(*down, "-n", "/www", "site").stdout
    assert [raftos(*down, path, "site").exit_code for path in ("", "/typo", "/www/index.html")] == [2, 3, 4]
    assert attributes(folder) == before
    assert raftos(*down, "/www", "site").exit_code == 0
    assert [each.name for each in (folder / "site/img").iterdir()] == ["x.o"]


def test_sync_down_replaces_other_kinds_but_never_follows_links(raftos, folder):
    raftos("fs", "sync", "site", "/www")
    (folder / "back/index.html/x").mkdir(parents=True)
    (folder / "back/img").symlink_to(folder)
    done = raftos("fs", "sync", "--down", "--delete", "/www", "back")
    assert done.exit_code == 1
    assert "/www/img" in done.stderr
    assert not (folder / "logo").exists()
    assert (folder / "back/index.html").read_text() == "site/index.html"


@pytest.mark.parametrize("arguments", [("/site", "copy"), ("/site/img", "copy/site")])
def test_get_keeps_the_modes_of_directories_behind_a_link(raftos, folder, arguments):
    private = folder / "copy/site/private"
    for name in ("site/img/sub", private / "sub"):
        Path(name).mkdir(parents=True)
    for name in (".", "sub"):
        Path("site/img", name).chmod(0o777)
        (private / name).chmod(0o700)
    Path("copy/site/img").symlink_to(private)
    assert raftos("fs", "sync", "site", "/site").exit_code == 0
    assert raftos("fs", "get", "-r", *arguments).exit_code == 0
    assert (private / "logo").read_text() == "site/img/logo"
    assert [(private / name).stat().st_mode & 0o777 for name in (".", "sub")] == [0o700, 0o700]


@pytest.mark.parametrize(
    "call",
    [
        lambda files: files.sync("", "/site", down=True, delete=True),
        lambda files: files.sync("site", "", down=True, delete=True),
        lambda files: files.sync("site", "", delete=True),
        lambda files: files.sync("", "/site", delete=True),
        lambda files: files.put_tree("/site", ""),
        lambda files: files.put_tree("", "site"),
        lambda files: files.get_tree("/site", ""),
        lambda files: files.cp_tree("/site", ""),
        lambda files: files.rm("", recursive=True),
        lambda files: files.purge(""),
        lambda _: RaftosFileSystem(skip_instance_cache=True).rm("", recursive=True, maxdepth=5),
        lambda _: RaftosFileSystem(skip_instance_cache=True).rm(["/site/index.html", ""]),
    ],
)
def test_sdk_rejects_an_empty_path(raftos, folder, call):
    assert raftos("fs", "sync", "site", "/site").exit_code == 0
    before = (names(raftos, "/**"), read(folder))
    with Client() as client, pytest.raises(InvalidInput):
        call(client.files)
    assert (names(raftos, "/**"), read(folder)) == before


@pytest.mark.parametrize("verb", ["cp", "mv"])
def test_cp_and_mv_warn_about_names_that_look_local(raftos: Raftos, folder: Path, verb: str) -> None:
    for source, target, local in (
        ("/docs/a.md", "here.md", "here.md"),
        ("docs/a.md", "/copy.md", "docs/a.md"),
        ("/docs/a.md", f"{folder}/new.md", f"{folder}/new.md"),
        ("/docs/a.md", "/docs/b.md", None),
    ):
        raftos("fs", "put", "a.md", "/docs/a.md")
        done = raftos("fs", verb, source, target)
        assert done.exit_code == 0
        assert raftos("fs", "cat", target).stdout == "a.md"
        assert done.stderr.startswith(f"Warning: {local!r} means /") if local else not done.stderr


@pytest.mark.slow
def test_paths_that_a_move_made_too_long_are_reported_and_the_rest_is_copied(
    raftos: Raftos, folder: Path
) -> None:
    deep = "/".join(["d" * 200] * 4)
    with Client() as client:
        for name in (f"{deep}/{'f' * 200}", f"{deep}/{'g' * 200}/inner", "zz"):
            client.files.put(f"/top/a/{name}", b"x")
        client.files.mkdir("/other")
        client.files.mv("/top/a", f"/top/{(moved := 'm' * 200)}")
    for number, words in enumerate(
        (["get", "-r", "/top"], ["get", "-r", "/top", "/other"], ["sync", "--down", "/top"])
    ):
        done = raftos("fs", *words, f"copy{number}")
        assert done.exit_code == 1, done.stderr
        assert done.stderr.count("to a shorter path") == 2, done.stderr
        assert len(list(folder.glob(f"copy{number}/**/{moved}/zz"))) == 1
    listed = raftos("fs", "tree", "/top")
    assert listed.exit_code == 2
    assert listed.stdout.split()[-1].endswith("m/zz")
    assert raftos("fs", "sync", "site", "/top", "--delete").exit_code == 1


def test_wrong_sync_is_listed_restored_and_the_restore_undone(raftos: Raftos, folder: Path) -> None:
    raftos("fs", "sync", "site", "/www")
    (folder / "wrong").mkdir()
    (folder / "wrong" / "index.html").write_text("wrong")
    raftos("fs", "sync", "wrong", "/www", "--delete")
    assert names(raftos, "/www", "--deleted") == ["/www/img/logo"]
    assert "--at" in raftos("fs", "restore", "/www/img").stderr
    at = raftos("fs", "log", "/www/index.html").stdout.splitlines()[1].split()[-1]
    changes = "mkdir /www/img\ncreate /www/img/logo\nreplace /www/index.html\n"
    assert raftos("fs", "restore", "/www", "--at", at, "--dry-run").stdout == changes
    restored = raftos("fs", "restore", "/www", "--at", at)
    assert restored.exit_code == 0
    assert restored.stdout == changes
    assert raftos("fs", "cat", "/www/index.html").stdout == "site/index.html"
    raftos("fs", "restore", "/www", "--at", restored.stderr.split()[-1])
    assert raftos("fs", "cat", "/www/index.html").stdout == "wrong"
    raftos("fs", "purge", "/www", "--yes")
    failed = raftos("fs", "restore", "/www", "--at", at)
    assert failed.exit_code == 1
    assert "/www/index.html" in failed.stderr
    assert "retention" in raftos("fs", "restore", "/www", "--at", "8d").stderr


def test_restore_rejects_bad_input(raftos: Raftos) -> None:
    for arguments in (
        ("/", "--dry-run"),
        ("/", "--follow-moves"),
        ("/", "--at", "1h", "--version", "1"),
        ("/", "--at", "2999-01-01"),
        ("/", "--at", "5"),
        ("/", "--at", "1h", "--to", ""),
        ("", "--at", "1h"),
    ):
        assert raftos("fs", "restore", *arguments).exit_code == 2, arguments
    assert raftos("fs", "restore", "/typo", "--at", "1h").exit_code == 3


def test_restore_prints_exact_times_on_a_terminal(raftos: Raftos, monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = SimpleNamespace(stdout=SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("raftos_cli.common.follow.sys", terminal)
    at = "2020-01-02T03:04:05.678Z"
    assert at in raftos("fs", "restore", "/", "--at", at).stderr


@pytest.mark.slow
def test_restore_warns_of_moves_and_of_other_times(raftos: Raftos, folder: Path) -> None:
    raftos("fs", "sync", "site", "/www")
    assert "warning" not in raftos("fs", "restore", "/www", "--at", "10m").stderr
    raftos("fs", "rm", "/www/index.html")
    raftos("fs", "mv", "/www/img", "/img")
    result = raftos("fs", "restore", "/www", "--at", "10m")
    assert result.exit_code == 0
    assert "/www/index.html" in result.stderr
    assert "'/www/img' to '/img'" in result.stderr


@pytest.mark.slow
def test_following_moves_needs_grants_on_both_paths() -> None:
    with Client() as admin:
        admin.files.put_many([("/own/a", b"a"), ("/own/b", b"b"), ("/secret/c", b"c")])
        admin.access.set_policy("own", write=["files:/own", "files:/shared"])
        token = admin.access.create_token("user", name="ann", policies=["own"])
        admin.files.put("/mark", b"")
        at_ms = admin.files.status("/mark").modified_ms
        for path, to in (("/own/a", "/secret/a"), ("/own/b", "/shared/b"), ("/secret/c", "/own/c")):
            admin.files.mv(path, to)
    with Client(token=token.token) as ann:
        result = ann.files.restore_at("/own", at_ms, follow_moves=True)
    assert result.created == ["/own/b"]
    assert result.skipped == {"/own/a": "denied"}
    assert "secret" not in repr(result)


@pytest.mark.slow
@pytest.mark.parametrize("sides", [("empty", "/www"), ("--down", "/empty", "site")])
def test_an_empty_source_deletes_only_with_a_limit(
    raftos: Raftos, folder: Path, sides: tuple[str, ...]
) -> None:
    raftos("fs", "sync", "site", "/www")
    raftos("fs", "mkdir", "/empty")
    (folder / "empty").mkdir()
    assert raftos("fs", "sync", *sides).exit_code == 0
    before = (names(raftos, "/**"), read(folder))
    for preview in ((), ("--dry-run",)):
        refused = raftos("fs", "sync", *sides, "--delete", *preview)
        assert refused.exit_code == 2
        assert "--max-delete 3" in refused.stderr
    assert (names(raftos, "/**"), read(folder)) == before
    for limit, remaining in ((0, 3), (1, 2), (2, 0)):
        result = raftos("fs", "sync", *sides, "--delete", f"--max-delete={limit}", "-o", "json")
        assert json.loads(result.stdout)["over_limit"] == remaining
        assert result.exit_code == (1 if remaining else 0)


@pytest.mark.slow
def test_sync_sends_the_rest_if_the_limit_spares_an_obstacle(raftos: Raftos, folder: Path) -> None:
    raftos("fs", "put", "a.md", "/www/img")
    result = raftos("fs", "sync", "site", "/www", "--delete", "--max-delete=0")
    assert result.exit_code == 1
    assert raftos("fs", "cat", "/www/img", "/www/index.html").stdout == "a.mdsite/index.html"


@pytest.mark.parametrize(
    ("creation", "emptied"),
    [
        (("put", "a.md", "/in/box/first"), "/in/box"),
        (("put", "a.md", "b.md", "/in/box"), "/in/box"),
        (("put", "-r", "site", "/in/box"), "/in/box/img"),
        (("sync", "site", "/in/box"), "/in/box/img"),
        (("cp", "/source", "/in/box/"), "/in/box"),
        (("mv", "/source", "/in/box/"), "/in/box"),
        (("restore", "/source", "--version", "1", "--to", "/in/box/first"), "/in/box"),
    ],
)
def test_created_folders_stay_when_their_last_file_leaves(raftos, folder, creation, emptied):
    raftos("fs", "put", "a.md", "/source")
    assert raftos("fs", *creation).exit_code == 0
    assert raftos("fs", "rm", f"{emptied}/*").exit_code == 0
    for name in ("a.md", "b.md"):
        raftos("fs", "put", name, emptied)
    assert names(raftos, emptied) == ["a.md", "b.md"]
    assert raftos("fs", "rm", "-r", "/in/box").exit_code == 0
    assert raftos("fs", "ls", "/in").exit_code == 0


def test_implicit_folders_still_vanish_and_a_failed_command_leaves_none(raftos, folder):
    with Client() as client:
        client.files.put("/implicit/a", b"a")
    assert raftos("fs", "put", "a.md", "/implicit").exit_code == 0
    assert raftos("fs", "rm", "/implicit/*").exit_code == 0
    assert raftos("fs", "put", "missing", "/new/a").exit_code != 0
    assert raftos("fs", "mv", "/missing", "/new/a").exit_code == 3
    assert names(raftos) == []


@pytest.mark.parametrize(
    "command",
    [
        ("mv", "--force", "/cam/*/*.jpg", "/cam/all/"),
        ("mv", "/cam/*/*.jpg", "/cam/all/"),
        ("mv", "/cam/*/raw", "/cam/all/"),
        ("cp", "/cam/*/*.jpg", "/cam/all/"),
        ("cp", "-r", "/cam/*/raw", "/cam/all/"),
        ("cp", "-r", "/cam/*/mixed", "/cam/all/"),
    ],
)
def test_cp_and_mv_refuse_a_collision_before_the_first_write(raftos, command):
    paths = ["mon/a.jpg", "mon/img.jpg", "tue/img.jpg", "mon/raw/x", "tue/raw/x", "mon/mixed", "tue/mixed/y"]
    with Client() as client:
        client.files.put_many([(f"/cam/{path}", path.encode()) for path in paths])
    before = names(raftos, "/**")
    refused = raftos("fs", *command)
    assert refused.exit_code == 2
    assert "would become /cam/all/" in refused.stderr
    assert names(raftos, "/**") == before


def test_cp_merges_folders_whose_files_differ(raftos):
    for path in ("/mon/raw/a", "/tue/raw/b"):
        raftos("fs", "put", "-", path, stdin=b"x")
    assert raftos("fs", "cp", "-r", "/*/raw", "/all/").exit_code == 0
    assert names(raftos, "/all/raw") == ["a", "b"]


def deleted(raftos):
    listed = json.loads(raftos("fs", "ls", "/h", "--deleted", "-o", "json").stdout)["items"]
    return [(each["path"], each["version"]) for each in listed]


@pytest.mark.parametrize(
    "commands",
    [
        [("rm", "/h/a"), ("mv", "/new/a", "/h/a")],
        [("mv", "--force", "/new/a", "/h/a")],
        [("rm", "-r", "/h"), ("mv", "/new/a", "/h/a")],
    ],
)
def test_a_move_onto_a_deleted_file_leaves_it_restorable(raftos, commands):
    raftos("fs", "put", "-", "/h/a", stdin=b"first")
    raftos("fs", "put", "-", "/new/a", stdin=b"second")
    for command in commands:
        assert raftos("fs", *command).exit_code == 0
    assert deleted(raftos) == [("/h/a", 1)]
    assert raftos("fs", "restore", "/h/a", "--to", "/latest").exit_code == 0
    assert raftos("fs", "restore", "/h/a", "--version", "1", "--to", "/latest").exit_code == 4
    assert raftos("fs", "rm", "/h/a").exit_code == 0
    assert len(deleted(raftos)) == 2
    assert raftos("fs", "restore", "/h/a", "--version", "1", "--to", "/numbered").exit_code == 0
    assert raftos("fs", "restore", "/h/a").exit_code == 0
    assert raftos("fs", "cat", "/latest", "/numbered", "/h/a").stdout == "firstfirstsecond"
    assert raftos("fs", "restore", "/h/a", "--version", "1").exit_code == 0
    assert raftos("fs", "cat", "/h/a").stdout == "first"


def test_a_version_that_two_files_had_is_chosen_by_time(raftos):
    for path, content in (("/h/a", b"first"), ("/h/b", b"old"), ("/h/b", b"second")):
        raftos("fs", "put", "-", path, stdin=content)
    raftos("fs", "mv", "--force", "/h/b", "/h/a")
    assert raftos("fs", "restore", "/h/a", "--version", "1").exit_code == 4
    time = raftos("fs", "ls", "/h", "--deleted").stdout.split()[-2]
    assert raftos("fs", "restore", "/h/a", "--at", time, "--to", "/back").exit_code == 0
    assert raftos("fs", "cat", "/back", "/h/a").stdout == "firstsecond"


@pytest.mark.parametrize("removed", ["/h/a", "/h"])
def test_a_file_whose_history_continues_is_not_listed_as_deleted(raftos, removed):
    for _ in range(2):
        raftos("fs", "put", "-", "/h/a", stdin=b"x")
        assert deleted(raftos) == []
        raftos("fs", "rm", "-r", removed)
        assert len(deleted(raftos)) == 1
