"""A daemon on an overloaded host still finds out that the host shuts down."""

import os
import socket

import pytest

from raftos.agent import shutdown


@pytest.mark.slow
async def test_slow_systemctl_is_awaited_under_an_extended_stop_timeout(tmp_path, monkeypatch):
    systemctl = tmp_path / "systemctl"
    systemctl.write_text("#!/bin/sh\nsleep 11\necho SystemState=stopping\n")
    systemctl.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("INVOCATION_ID", "1")
    monkeypatch.setenv("NOTIFY_SOCKET", f"@raftos-test-{os.getpid()}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0raftos-test-{os.getpid()}")
        assert await shutdown.is_node_ending()
        message = systemd.recv(100, socket.MSG_DONTWAIT)
    assert int(message.removeprefix(b"EXTEND_TIMEOUT_USEC=")) > shutdown.SYSTEMCTL_S * 1e6
