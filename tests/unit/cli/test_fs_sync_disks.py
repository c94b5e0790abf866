"""`fs sync` on real disks that are swapped, rolled back, read-only, or without modes and case."""

import os
import shutil
from pathlib import Path

import pytest

from tests.deploy.tools import output, program
from tests.disk_images import mounted, new_image
from tests.trees import read, write
from tests.unit.cli.test_fs_sync import FILES, sync

__all__ = ["sync"]  # Imported fixtures.

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("file_cluster")]


def stored(sync):
    shutil.rmtree("copy", ignore_errors=True)
    sync("--down /proj copy")
    return read("copy")


@pytest.mark.parametrize("kind", ["ext4", "exfat"])
@pytest.mark.parametrize(("option", "point"), [("--both", "d"), ("--both", "d/disk"), ("--delete", "d/disk")])
def test_swapped_disk_deletes_nothing(sync, raftos, kind, option, point):
    for name, code in (("first", 0), ("second", 2)):
        new_image(name, kind)
        with mounted(name, kind, point):
            shutil.rmtree(f"{point}/lost+found", ignore_errors=True)
            write({"d/top": "top", f"{point}/{name}": name})
            sync(f"{option} d /d", code)
            assert code == 0 or not Path(point, ".raftos-sync").exists()
    with mounted("first", kind, point):
        assert "0 deleted" in sync(f"{option} d /d").stdout
        write({f"{point}/other": "other"})
        sync(f"{option} d /d")
        Path(point, "first").unlink()
        assert "1 deleted" in sync(f"{option} d /d").stdout
    assert not raftos("fs", "find", "/d", "--name", "second").stdout


def test_btrfs_rollback_undoes_nothing(sync):
    btrfs = program("btrfs", "btrfs-progs")
    new_image("image", "btrfs")
    with mounted("image", "btrfs", "disk"):
        output(btrfs, "subvolume", "create", "disk/data")
        sync("--both disk/data/p /proj")
        output(btrfs, "subvolume", "snapshot", "disk/data", "disk/snapshot")
        write({"ann/plan.md": "edited", "ann/new": "new"})
        sync("--both ann /proj")
        sync("--both disk/data/p /proj")
        Path("disk/data").rename("disk/newer")
        Path("disk/snapshot").rename("disk/data")
        sync("--both disk/data/p /proj")
        assert read("disk/data/p") == read("ann")
    assert stored(sync) == read("ann")


def test_rolled_back_disk_inside_undoes_nothing(sync):
    new_image("image", "ext4")
    with mounted("image", "ext4", "ann/disk"):
        write({"ann/disk/a": "old"})
        sync("--both ann /proj")
    shutil.copy("image", "snapshot")
    with mounted("image", "ext4", "ann/disk"):
        write({"ann/disk/a": "new"})
        sync("--both ann /proj")
    with mounted("snapshot", "ext4", "ann/disk"):
        assert "replaced" in sync("--both ann /proj", 2).stderr
    assert stored(sync)["disk/a"] == "new"


def test_first_write_to_a_directory_of_an_image_is_no_replacement(sync):
    for name in ("upper", "work", "merged"):
        Path(name).mkdir()
    shutil.copytree("ann", "lower/p")
    output("mount", "-t", "overlay", "-o", "lowerdir=lower,upperdir=upper,workdir=work", "overlay", "merged")
    try:
        sync("merged/p /proj")
        write({"merged/p/plan.md": "edited"})
        sync("--both merged/p /proj")
    finally:
        output("umount", "merged")
    assert stored(sync) == FILES | {"plan.md": "edited"}


def test_read_only_disk_can_be_uploaded(sync):
    new_image("image", "ext4")
    with mounted("image", "ext4", "disk"):
        sync("--both disk/p /proj")
        write({"disk/p/plan.md": "edited", "bob/budget.md": "by bob"})
        sync("bob /proj")
        output("mount", "-o", "remount,ro", "disk")
        assert "budget.md" in sync("disk/p /proj", 1).stderr
        assert "cannot record" in sync("--both disk/p /proj", 1).stderr
    assert stored(sync) == FILES | {"plan.md": "edited", "budget.md": "by bob"}


def test_download_to_another_disk_keeps_the_old_files(sync):
    new_image("image", "ext4")
    with mounted("image", "ext4", "disk"):
        sync("--down /proj disk/p")
        write({"ann/plan.md": "edited"})
        sync("ann /proj")
        trash = sync("--down /proj disk/p").stderr.split()[-1]
    assert read(trash) == {"plan.md": "plan"}


@pytest.fixture
def stick(file_cluster, sync):
    new_image("stick.img", "exfat")
    with mounted("stick.img", "exfat", "stick"):
        yield


@pytest.mark.usefixtures("stick")
@pytest.mark.parametrize("commands", [["--both stick/p /proj"], ["--down /proj stick/p", "stick/p /proj"]])
def test_exfat_changes_no_mode(sync, commands):
    modes = {"plan.md": 0o600, "budget.md": 0o644, "sub": 0o700, "sub/c": 0o755}
    for name, mode in modes.items():
        Path("ann", name).chmod(mode)
    sync("ann /proj")
    for command in commands:
        sync(command)
    for command in commands * 2:
        assert "new mode" not in sync(command).stdout
    write({"stick/p/plan.md": "edited", "stick/p/new": "new"})
    sync(commands[-1])
    sync("--both ann /proj")
    assert read("ann") == FILES | {"plan.md": "edited", "new": "new"}
    assert {name: Path("ann", name).stat().st_mode & 0o777 for name in modes} == modes
    assert not os.access("ann/new", os.X_OK)


@pytest.mark.usefixtures("stick")
def test_conflict_copy_from_exfat_stays_private(sync):
    Path("ann/plan.md").chmod(0o600)
    for name in ("ann", "stick/p"):
        sync(f"--both {name} /proj")
    write({"ann/plan.md": "by ann", "stick/p/plan.md": "on the stick"})
    for name, code in (("ann", 0), ("stick/p", 1), ("ann", 0)):
        sync(f"--both {name} /proj", code)
    [copy] = Path("ann").glob("plan.conflict-*.md")
    assert copy.stat().st_mode & 0o777 == 0o600


@pytest.mark.usefixtures("stick")
@pytest.mark.parametrize("here", [{}, {"stick/p/docs/three": "3"}])
def test_exfat_merges_no_folders(sync, raftos, here):
    write({"ann/Docs/one": "1"} | (here or {"ann/docs/two": "2"}))
    sync("--both ann /proj")
    for _ in range(3):
        done = raftos("fs", "sync", "--both", "stick/p", "/proj")
        assert "does not distinguish" in done.stderr
    assert stored(sync) == read("ann") | ({"docs/three": "3"} if here else {})


@pytest.mark.usefixtures("stick")
def test_incomplete_copy_on_exfat_deletes_nothing(sync):
    sync("--both stick/p /proj")
    output("cp", "-r", "--preserve=timestamps", "stick/p", "stick/copy")
    Path("stick/copy/plan.md").unlink()
    assert "replaced" in sync("--both stick/copy /proj", 2).stderr
