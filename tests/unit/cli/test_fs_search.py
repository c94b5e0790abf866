"""`fs find`, `fs diff` and `fs du --depth`."""

import json
import os
import subprocess

import pytest

from raftos import AsyncClient, Client
from raftos.errors import InvalidInput

pytestmark = pytest.mark.usefixtures("file_cluster")

IN_2020_S = 1_600_000_000


@pytest.fixture
def stored(raftos, tmp_path, monkeypatch):
    """The same tree in the working directory and in the cluster, under `p`."""
    monkeypatch.chdir(tmp_path)
    sizes = {"a.csv": 10, ".b.csv": 0, "d/a.csv": 2_000, "d/e/big [1].txt": 5_000, "d.csv/old": 1_024}
    for name, size in sizes.items():
        path = tmp_path / "p" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"x" * size)
    os.utime("p/d.csv/old", (IN_2020_S, IN_2020_S))
    (tmp_path / "p/empty").mkdir()
    with Client() as client:
        client.files.put_many([(f"/p/{name}", tmp_path / "p" / name) for name in sizes], preserve=True)
        client.files.mkdir("/p/empty")


def found(raftos, *arguments):
    done = raftos("fs", "find", *arguments)
    assert done.exit_code == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.parametrize(
    ("ours", "gnu"),
    [
        ("", ""),
        ("--name *.csv", "-name *.csv"),
        ("--name *.csv --type file", "-name *.csv -type f"),
        ("--name [!a]*.csv --name old", "-name [!a]*.csv -o -name old"),
        ("--type folder", "-type d"),
        ("--larger 1KiB", "-type f -size +1024c"),
        ("--smaller 1KiB", "-type f -size -1024c"),
        ("--older 2021-01-01", "-type f ! -newermt 2021-01-01"),
        ("--newer 2d --larger 0", "-type f -mtime -2 -size +0c"),
        ("--name nothing", "-name nothing"),
    ],
)
def test_find_selects_what_gnu_find_does(raftos, stored, ours, gnu):
    local = subprocess.check_output(["find", "p", "-mindepth", "1", *gnu.split()], text=True)
    assert sorted(found(raftos, "/p", *ours.split())) == sorted(f"/{each}" for each in local.splitlines())


def test_find_takes_a_file_a_pattern_and_the_root(raftos, stored):
    assert found(raftos, "/p/d.csv/old", "--older", "1d") == ["/p/d.csv/old"]
    assert found(raftos, "/p/d*", "--type", "file", "--smaller", "3kB") == ["/p/d/a.csv", "/p/d.csv/old"]
    assert found(raftos, "--name", "p") == ["/p"]


def test_other_commands_accept_the_found_paths(raftos, stored):
    [path] = found(raftos, "/p", "--larger", "4kB", "-o", "name")
    assert raftos("fs", "rm", path).exit_code == 0
    assert found(raftos, "/p", "--larger", "4kB") == []


@pytest.mark.parametrize(
    ("arguments", "code"),
    [(["/none"], 3), (["--name", "d/a.csv"], 2), (["--type", "folder", "--larger", "1"], 2)],
)
def test_find_rejects_a_search_that_cannot_match(raftos, stored, arguments, code):
    assert raftos("fs", "find", *arguments).exit_code == code


@pytest.mark.slow
def test_find_lists_each_folder_once_across_pages(raftos):
    with Client() as client:
        client.files.put_many([(f"/m/{number % 2}/{number}", b"") for number in range(1_100)])
        paths = [each.path for each in client.files.find("/m")]
    assert len(set(paths)) == len(paths) == 1_102


async def test_async_sdk_finds_and_compares(stored, tmp_path):
    async with AsyncClient() as client:
        [match] = [each async for each in client.files.find("/p", older="2021-01-01")]
        assert match.modified_ms == IN_2020_S * 1000
        assert await client.files.diff(match.path, tmp_path / "p/d.csv/old") == b""
        assert [each.path for each in await client.files.du_tree("/p/d", depth=1)] == ["/p/d", "/p/d/e"]
        with pytest.raises(InvalidInput):
            await client.files.du_tree("/p", depth=-1)


@pytest.fixture
def plan(raftos, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Client() as client:
        for text in (b"one\n", b"one\ntwo\n", b"one\nthr\xe9e"):
            client.files.put("/plan.md", text)
    (tmp_path / "mine").write_bytes(b"one\n")


@pytest.mark.parametrize(
    ("arguments", "code", "line"),
    [
        ([], 1, b"-two"),
        (["--version", "1"], 1, b"+thr\xe9e"),
        (["--version", "3"], 0, b""),
        (["mine"], 1, b"-thr\xe9e"),
        (["mine", "--version", "1"], 0, b""),
        (["missing"], 2, b""),
        (["."], 2, b""),
        (["--version", "9"], 2, b""),
    ],
)
def test_diff_has_the_exit_codes_of_diff(raftos, plan, arguments, code, line):
    done = raftos("fs", "diff", "/plan.md", *arguments)
    assert done.exit_code == code
    assert line in done.stdout_bytes.split(b"\n")
    assert bool(done.stdout_bytes) == (code == 1)


def test_diff_skips_a_deletion_and_needs_an_older_version(raftos, plan):
    with Client() as client:
        client.files.put("/new", b"\0a")
        assert raftos("fs", "diff", "/new").exit_code == 2
        client.files.rm("/new")
        client.files.put("/new", b"\0b")
    done = raftos("fs", "diff", "/new", "-o", "json")
    assert done.exit_code == 1
    assert json.loads(done.stdout)["diff"].startswith("Binary files /new (version 1) and /new (version 3)")


def test_diff_without_the_program_says_how_to_install_it(raftos, plan, monkeypatch):
    monkeypatch.setenv("PATH", "/nonexistent")
    done = raftos("fs", "diff", "/plan.md")
    assert done.exit_code == 2
    assert "diffutils" in done.stderr


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["/p", "--depth", "0"], {"/p": 8_034}),
        (["/p", "--depth", "1"], {"/p": 8_034, "/p/d": 7_000, "/p/d.csv": 1_024, "/p/empty": 0}),
        (["/p/d*", "--depth", "5"], {"/p/d": 7_000, "/p/d/e": 5_000, "/p/d.csv": 1_024}),
        (["/p/a.csv", "--depth", "1"], {"/p/a.csv": 10}),
    ],
)
def test_du_lists_folders_down_to_a_depth(raftos, stored, arguments, expected):
    items = json.loads(raftos("fs", "du", *arguments, "-o", "json").stdout)["items"]
    assert {each["path"]: each["size_bytes"] for each in items} == expected
    assert len(raftos("fs", "du", *arguments).stdout.splitlines()) == len(expected) + 1


def test_restricted_user_gets_sizes_and_matches_above_a_grant(raftos, monkeypatch):
    with Client() as admin:
        admin.files.put_many(
            [(f"/top/{name}.txt", b"12") for name in ("a/mine/x", "a/secret", "b", "c/secret")]
        )
        admin.access.set_policy("own", read=["files:/top/a/mine", "files:/top/b.txt", "files:/top/missing"])
        monkeypatch.setenv("RAFTOS_TOKEN", admin.access.create_token("user", policies=["own"]).token)
    assert raftos("fs", "du", "/top").stdout == "4 bytes in 2 files\n"
    assert raftos("fs", "ls", "/top/**/*.txt", "-o", "name").stdout.split() == [
        "/top/a/mine/x.txt",
        "/top/b.txt",
    ]
    assert raftos("fs", "cat", "/*/*/mine/*").stdout == "12"
    assert raftos("fs", "ls", "/top/*/secret.txt").exit_code == 3
    assert raftos("fs", "ls", "/top/c/*").exit_code == 6
