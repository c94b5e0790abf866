"""The private `TMPDIR` of a command."""

from raftos.agent.cleanup import remove_leftovers
from tests.unit.agent.supervisor_harness import supervised


async def test_only_its_user_can_enter_it(tmp_path):
    async with supervised(tmp_path) as harness:
        run = harness.start("sh", "-c", "stat -c %a $TMPDIR", tmp=f"{tmp_path}/work/own.tmp")
        await harness.end(run)
        assert harness.printed(run) == b"700\n"


def test_daemon_restart_keeps_only_the_directories_of_running_tasks(tmp_path):
    for name in ("7-1.tmp", "8-1.tmp"):
        (tmp_path / name).mkdir()
    remove_leftovers(tmp_path, lambda run: run == "7-1")
    assert [each.name for each in tmp_path.glob("*.tmp")] == ["7-1.tmp"]
