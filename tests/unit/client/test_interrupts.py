"""Ctrl-C at the moment when a blocking call has just taken a lock."""

import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, sys, threading
from unittest.mock import Mock
from raftos.client.blocking import Background
from raftos.client.following import Following

def interrupt(frame, event, function):
    if event == "c_return":
        has_waited = function.__name__ == "acquire" and frame.f_code.co_name == "result"
        if has_waited or isinstance(function.__self__, type(threading.RLock())):
            raise KeyboardInterrupt

async def work():
    await asyncio.sleep(0.1)
    return []

background = Background(work)
background.run(work())
stream = Following(background, Mock(news=work))
sys.setprofile(interrupt)
try:
    {call}
except KeyboardInterrupt:
    background.stop()
    print("stopped")
"""


@pytest.mark.slow
@pytest.mark.parametrize("call", ["background.run(work())", "stream.news()"])
def test_interrupt_does_not_block_the_event_loop(call):
    command = [sys.executable, "-c", PROGRAM.format(call=call)]
    assert subprocess.check_output(command, text=True, timeout=15) == "stopped\n"
