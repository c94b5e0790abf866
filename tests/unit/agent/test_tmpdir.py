"""The private `TMPDIR` of a command."""

import os
import sys
from pathlib import Path

from raftos.agent.cleanup import remove_leftovers
from raftos.agent.supervisor.tmp_link import REFRESH_S, TmpLink
from tests.unit.agent.supervisor_harness import supervised

LONG = "w" * 100
LISTEN = """
import multiprocessing.connection, os
multiprocessing.connection.Listener(family="AF_UNIX").close()
print(os.environ["TMPDIR"], os.path.realpath(os.environ["TMPDIR"]))
"""


async def test_only_its_user_can_enter_it(tmp_path):
    async with supervised(tmp_path) as harness:
        run = harness.start("sh", "-c", "stat -c %a $TMPDIR", tmp=f"{tmp_path}/work/own.tmp")
        await harness.end(run)
        assert harness.printed(run) == b"700\n"


async def test_unix_socket_fits_however_deep_the_directory_is(tmp_path):
    directory = tmp_path / LONG / "7-1.tmp"
    async with supervised(tmp_path) as harness:
        run = harness.start(sys.executable, "-c", LISTEN, tmp=str(directory))
        await harness.end(run)
        short, real = harness.printed(run).decode().split()
    assert Path(real) == directory
    assert not Path(short).parent.is_symlink()


def test_short_directory_needs_no_link():
    assert TmpLink().shorten("/srv/work/7-1.tmp") == "/srv/work/7-1.tmp"


def test_no_link_is_made_where_another_user_could_replace_it(tmp_path):
    tmp_path.chmod(0o777)
    directory = f"/{LONG}/7-1.tmp"
    assert TmpLink(str(tmp_path)).shorten(directory) == directory


def test_deleted_link_is_replaced_under_a_new_name(tmp_path):
    link = TmpLink()
    first = Path(link.shorten(f"{tmp_path}/{LONG}/7-1.tmp")).parent
    assert Path(link.shorten(f"{tmp_path}/{LONG}/8-1.tmp")).parent == first
    first.unlink()
    second = Path(link.shorten(f"{tmp_path}/{LONG}/9-1.tmp")).parent
    assert second != first
    assert second.readlink() == tmp_path / LONG
    link.remove()


def test_link_in_use_never_looks_old(tmp_path):
    link = TmpLink()
    path = Path(link.shorten(f"{tmp_path}/{LONG}/7-1.tmp")).parent
    os.utime(path, (0, 0), follow_symlinks=False)
    link.refresh(REFRESH_S)
    assert path.lstat().st_mtime > 0
    link.remove()


def test_daemon_restart_keeps_only_the_directories_of_running_tasks(tmp_path):
    for name in ("7-1.tmp", "8-1.tmp"):
        (tmp_path / name).mkdir()
    remove_leftovers(tmp_path, lambda run: run == "7-1")
    assert [each.name for each in tmp_path.glob("*.tmp")] == ["7-1.tmp"]
