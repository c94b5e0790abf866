"""`fs sync` on a folder that two people share."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from raftos.client.files.dir_sync import place
from raftos.client.files.dir_sync.engine import Sync
from raftos.errors import RaftosError
from tests.trees import read, write

pytestmark = pytest.mark.usefixtures("file_cluster")
FILES = {"plan.md": "plan", "budget.md": "budget", "sub/c": "c"}


@pytest.fixture
def sync(raftos, tmp_path, monkeypatch):
    """The command, after `ann` and `bob` have synced with `/proj`."""

    def run(arguments, code=0):
        done = raftos("fs", "sync", *arguments.split())
        assert done.exit_code == code, done.stderr
        return done

    monkeypatch.chdir(tmp_path)
    write({f"ann/{name}": text for name, text in FILES.items()})
    run("ann /proj")
    run("--down /proj bob")
    return run


def settle(sync, options=""):
    for name in ("ann", "bob", "ann"):
        sync(f"--both {options} {name} /proj")


def test_upload_keeps_the_changes_of_others(sync, raftos):
    write({"bob/plan.md": "by bob", "bob/new": "new", "ann/budget.md": "by ann"})
    sync("bob /proj")
    for _ in range(2):
        errors = sync("--delete ann /proj", 1).stderr
        assert "/proj/plan.md" in errors
        assert "/proj/new" in errors
    assert raftos("fs", "cat", "/proj/plan.md", "/proj/budget.md", "/proj/new").stdout == "by bobby annnew"
    sync("--force --delete ann /proj")
    sync("--down /proj copy")
    assert read("copy") == read("ann")


def test_download_keeps_local_changes(sync):
    write({"bob/plan.md": "by bob", "bob/sub/c": "by bob", "ann/budget.md": "by ann"})
    shutil.rmtree("ann/sub")
    sync("--delete ann /proj")
    assert "bob/plan.md" in sync("--down --delete /proj bob", 1).stderr
    assert read("bob") == {"plan.md": "by bob", "sub/c": "by bob", "budget.md": "by ann"}
    sync("--down --delete --force /proj bob")
    assert read("bob") == read("ann")


def test_one_way_sync_restores_a_deleted_copy(sync):
    Path("bob/plan.md").unlink()
    sync("--down /proj bob")
    assert read("bob") == FILES


def test_conflict_leaves_a_copy_on_both_sides(sync):
    write({"ann/plan.md": "by ann", "bob/plan.md": "by bob"})
    sync("--both ann /proj")
    assert "local  send   plan.md" in sync("--both -n bob /proj", 1).stdout
    assert read("bob") == FILES | {"plan.md": "by bob"}
    [copy] = re.findall(r"plan\.conflict-\d{8}T\d{6}Z-\w{4}\.md", sync("--both bob /proj", 1).stderr)
    settle(sync)
    assert read("ann") == read("bob") == FILES | {"plan.md": "by ann", copy: "by bob"}


def test_edit_wins_over_the_deletion_of_its_folder(sync):
    shutil.rmtree("ann/sub")
    Path("ann/plan.md").unlink()
    write({"bob/sub/c": "edited"})
    settle(sync)
    assert read("ann") == read("bob") == {"budget.md": "budget", "sub/c": "edited"}


def test_modes_links_and_empty_directories_travel_both_ways(sync):
    Path("ann/plan.md").chmod(0o700)
    Path("bob/sub").chmod(0o750)
    Path("ann/link").symlink_to("plan.md")
    Path("bob/empty").mkdir()
    write({"ann/x.o": ""})
    settle(sync, "--links --exclude *.o")
    assert Path("bob/plan.md").stat().st_mode & 0o777 == 0o700
    assert Path("ann/sub").stat().st_mode & 0o777 == 0o750
    assert Path("bob/link").readlink() == Path("plan.md")
    assert not Path("bob/x.o").exists()
    Path("ann/empty").rmdir()
    Path("bob/link").unlink()
    settle(sync, "--links --exclude *.o")
    assert not Path("bob/empty").exists()
    assert not os.path.lexists("ann/link")


def test_new_exclude_and_new_link_delete_nothing(sync):
    Path("ann/sub").rename("elsewhere")
    Path("ann/sub").symlink_to("../elsewhere")
    sync("--both --exclude plan.md ann /proj", 1)
    sync("--both bob /proj")
    assert read("bob") == FILES


def test_limit_on_deletions_counts_both_sides(sync):
    Path("ann/plan.md").unlink()
    Path("bob/budget.md").unlink()
    sync("--both ann /proj")
    assert "1 deletion" in sync("--both --max-delete 1 bob /proj", 1).stderr
    settle(sync)
    assert read("ann") == read("bob") == {"sub/c": "c"}


@pytest.mark.parametrize("side", ["local", "stored"])
@pytest.mark.parametrize("state", ["missing", "empty"])
def test_side_without_files_deletes_nothing(sync, raftos, side, state):
    shutil.rmtree("ann") if side == "local" else raftos("fs", "rm", "-r", "/proj")
    if state == "empty":
        Path("ann").mkdir() if side == "local" else raftos("fs", "mkdir", "/proj")
    assert re.search(f"is now {state}.*--force", sync("--both --max-delete 9 ann /proj", 2).stderr)
    sync("--both --force ann /proj")
    settle(sync)
    assert read("ann") == read("bob") == FILES


@pytest.mark.parametrize("options", ["--both --down", "--both --update", "--watch --dry-run"])
def test_contradicting_options_are_rejected(sync, options):
    assert "cannot be combined" in sync(f"{options} ann /proj", 2).stderr


@pytest.mark.parametrize("command", ["ann /proj", "--down /proj bob"])
def test_sync_with_more_excludes_forgets_nothing(sync, command):
    sync(f"--exclude sub/ --exclude plan.md {command}")
    write({"ann/plan.md": "new plan", "ann/sub/c": "new c"})
    sync("ann /proj")
    sync("--down /proj bob")
    assert read("bob") == read("ann")


def test_conflict_does_not_move_excluded_files_to_a_name_that_is_uploaded(sync, raftos):
    shutil.rmtree("ann/sub")
    write({"ann/sub": "a file", "bob/sub/secret": "secret", "bob/sub/c": "by bob"})
    sync("--both ann /proj")
    for _ in range(2):
        assert "bob/sub" in sync("--both --exclude /sub/secret bob /proj", 1).stderr
    assert not raftos("fs", "find", "/proj", "--name", "secret").stdout
    assert read("bob/sub") == {"secret": "secret", "c": "by bob"}


@pytest.mark.parametrize("left", [{"stray": "stray"}, {"plan.md": "stray"}, FILES | {"plan.md": "older"}])
@pytest.mark.parametrize("name", ["ann", "bob"])
def test_replaced_directory_deletes_and_replaces_nothing(sync, name, left):
    shutil.rmtree(name)  # Its successor may get the same inode number.
    write({f"{name}/{path}": text for path, text in left.items()})
    for _ in range(2):
        assert "--force" in sync(f"--both {name} /proj", 2).stderr
    assert read(name) == left
    sync("--down /proj copy")
    assert read("copy") == FILES
    sync(f"--both --force {name} /proj", int("plan.md" in left))
    Path(name, "budget.md").unlink()
    assert "1 deleted" in sync(f"--both {name} /proj").stdout


@pytest.mark.parametrize("removal", ["rm -r /proj", "mv /proj /old"])
@pytest.mark.parametrize("name", ["ann", "bob"])
def test_replaced_folder_deletes_nothing(sync, raftos, name, removal):
    raftos("fs", *removal.split())
    write({"cy/stray": "stray"})
    sync("--both cy /proj")
    assert "'/proj' has been replaced" in sync(f"--both {name} /proj", 2).stderr
    sync(f"--both --force {name} /proj")
    assert read(name) == FILES | {"stray": "stray"}


def test_directory_that_has_moved_to_another_disk_is_accepted(sync):
    Path("ann").rename("old")
    shutil.copytree("old", "ann")
    sync("--both ann /proj")
    Path("ann/plan.md").unlink()
    assert "1 deleted" in sync("--both ann /proj").stdout


def test_upload_of_a_rebuilt_directory_deletes(sync):
    shutil.rmtree("ann")
    write({"ann/new": "new"})
    assert "3 deleted" in sync("--delete ann /proj").stdout


@pytest.mark.root
@pytest.mark.parametrize("point", ["work", "work/site", "work/site/disk"])
@pytest.mark.parametrize("kind", ["--types=tmpfs", "--bind"])
@pytest.mark.parametrize(("option", "override"), [("--both", "--force"), ("--delete", "--max-delete 9")])
def test_unmounted_disk_deletes_nothing(sync, raftos, kind, point, option, override):
    write({"work/site/disk/stray": "stray"})
    Path("disk").mkdir()
    subprocess.run(["mount", kind, "disk", point], check=True)
    try:
        write({"work/site/disk/data": "data", "work/site/top": "top"})
        sync(f"{option} work/site /site")
    finally:
        subprocess.run(["umount", point], check=True)
    if option == "--delete":
        sync("work/site /site")
    assert "is mounted" in sync(f"{option} work/site /site", 2).stderr
    assert raftos("fs", "cat", "/site/disk/data").stdout == "data"
    sync(f"{option} {override} work/site /site")
    Path("work/site/disk/stray").rename("work/site/disk/kept")
    assert "1 deleted" in sync(f"{option} work/site /site").stdout


@pytest.mark.root
@pytest.mark.parametrize("point", ["ann", "ann/sub"])
def test_directory_that_is_bound_onto_itself_is_the_same(sync, point):
    """Systemd does that for `ReadWritePaths`."""
    Path("ann/sub/c").unlink()
    subprocess.run(["mount", "--bind", point, point], check=True)
    try:
        assert "1 deleted" in sync("--both ann /proj").stdout
    finally:
        subprocess.run(["umount", point], check=True)


@pytest.fixture
def birth_times(tmp_path):
    if place.birth_time(tmp_path) is None:
        pytest.skip("needs a filesystem with birth times")


@pytest.mark.usefixtures("birth_times")
@pytest.mark.parametrize("command", ["--delete moved /proj", "--down --delete /proj moved"])
def test_renamed_directory_keeps_the_changes_in_the_destination(sync, raftos, command):
    write({"bob/plan.md": "by bob", "bob/new": "new", "ann/plan.md": "by ann", "ann/other": "other"})
    sync("ann /proj")
    Path("bob").rename("moved")
    sync(f"--dry-run {command}", 1)
    assert "plan.md" in sync(command, 1).stderr
    assert raftos("fs", "cat", "/proj/plan.md", "/proj/other").stdout == "by annother"
    assert read("moved").items() >= {"plan.md": "by bob", "new": "new"}.items()


@pytest.mark.usefixtures("birth_times")
def test_two_way_sync_follows_a_renamed_directory_and_no_other(sync):
    for old, new, name in [("ann", "moved", "plan.md"), ("moved", "ann", "budget.md")]:
        Path(old).rename(new)
        write({f"{name}-dir/sub/c": "c"})
        assert "0 deleted" in sync(f"--both {name}-dir /proj").stdout
        Path(new, name).unlink()
        assert "1 deleted" in sync(f"--both {new} /proj").stdout


@pytest.mark.parametrize("side", ["local", "stored"])
@pytest.mark.parametrize("is_excluded", [False, True])
def test_deletion_that_a_sync_did_not_carry_stays_on_its_side(sync, raftos, side, is_excluded):
    """The user has freed space, and later shares the whole folder."""
    shutil.rmtree("ann/sub") if side == "local" else raftos("fs", "rm", "-r", "/proj/sub")
    one_way = "ann /proj" if side == "local" else "--down /proj ann"
    sync("--both --exclude sub ann /proj" if is_excluded else one_way)
    settle(sync)
    assert read("ann") == read("bob") == FILES


@pytest.mark.parametrize("command", ["ann /proj", "--down /proj bob"])
def test_later_one_way_sync_can_still_delete(sync, command):
    Path("ann/plan.md").unlink()
    if "--down" in command:
        sync("--delete ann /proj")
    sync(command)
    assert "1 deleted" in sync(f"--delete {command}").stdout


def test_conflict_is_printed_before_the_sync_forgets_it(sync, monkeypatch):
    def die(_sync):
        raise RaftosError("killed")

    write({"ann/plan.md": "by ann", "bob/plan.md": "by bob"})
    sync("--both ann /proj")
    monkeypatch.setattr(Sync, "mark_reported", die)
    assert "both sides changed" in sync("--both bob /proj", 1).stderr
