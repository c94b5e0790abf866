"""Which reports of the event loop reach a daemon's log."""

import subprocess
import sys

PROGRAM = """
import asyncio, socket, uvloop
from raftos.node.logs import configure_logs

async def main():
    loop = asyncio.get_running_loop()
    ours, theirs = socket.socketpair()
    transport, _ = await loop.create_connection(asyncio.Protocol, sock=ours)
    transport.abort()
    await asyncio.sleep(0.01)
    for fail in (lambda: transport.write(b"x"), lambda: 1 / 0):
        try:
            fail()
        except Exception as error:
            print(type(error).__name__)
            loop.call_exception_handler({"message": "Fatal error on SSL protocol", "exception": error})

configure_logs("info", "n1")
uvloop.run(main())
"""


def test_closed_tls_connection_is_no_error_but_a_bug_in_its_protocol_is():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["RuntimeError", "ZeroDivisionError"]
    [line] = done.stderr.splitlines()
    assert "ZeroDivisionError" in line
