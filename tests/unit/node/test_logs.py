"""The daemon's log."""

from __future__ import annotations

import json
import socket
import subprocess
import sys

import pytest

from raftos.node import logs

SCRIPT = """
import logging, structlog
from raftos.node.logs import configure_logs
configure_logs("info", "n1")
structlog.get_logger().info("own")
logging.warning("library")
"""


def test_unbuffered_line_and_its_end_are_one_write():
    """Otherwise a kill, or another process, could separate them."""
    reader, writer = socket.socketpair(type=socket.SOCK_DGRAM)
    with reader, writer:
        subprocess.run([sys.executable, "-u", "-c", SCRIPT], stderr=writer, check=True)
        for event in ("own", "library"):
            written = reader.recv(4_096, socket.MSG_DONTWAIT)
            assert written.endswith(b"\n")
            assert json.loads(written)["event"] == event


def test_terminal_traceback_omits_local_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    """Local variables may hold tokens and passwords."""
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True, raising=False)
    try:
        _log_in("not for logs".replace(" ", "-"))
    except ValueError:
        [render] = logs._renderers()
        shown = str(render(None, "error", {"event": "a bug", "exc_info": True}))
    assert "ValueError" in shown
    assert "not-for-logs" not in shown


def _log_in(password: str) -> None:
    raise ValueError(f"a password has more than {len(password)} letters")
