"""The agent's programs, on the event loop that the daemon uses."""

import asyncio
import subprocess

import psutil
import pytest
import uvloop

from raftos.agent import programs


def test_every_option_of_popen_is_accepted():
    assert uvloop.run(programs.run(["sh", "-c", "umask"], 60, umask=0o027)) == "0027\n"


def test_failure_has_all_of_a_long_error_output():
    script = "head -c 200000 /dev/zero >&2; head -c 200000 /dev/zero; exit 3"
    with pytest.raises(subprocess.CalledProcessError) as raised:
        uvloop.run(programs.run(["sh", "-c", script], 60))
    assert raised.value.returncode == 3
    assert len(raised.value.stderr) == 200_000


@pytest.mark.parametrize("redirection", ["", "exec >&- 2>&-;"])
def test_cancellation_kills_the_program(redirection):
    async def cancel():
        others = set(psutil.Process().children())
        running = asyncio.create_task(programs.run(["sh", "-c", f"{redirection} exec sleep 600"], 600))
        await asyncio.sleep(0.05)
        (program,) = set(psutil.Process().children()) - others
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
        assert not program.is_running()

    uvloop.run(cancel())
