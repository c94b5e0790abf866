"""The dashboard of a cluster with TLS, which the browser reaches through `raftos dashboard`."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.web.conftest import printed
from tools import browser, console

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120)]


def test_dashboard_works_through_the_relay_without_the_certificate(home: Path) -> None:
    """A write goes through the relay, and Ctrl-C stops it silently while the page is open."""
    printed("raftos dev stop", home)
    printed("raftos dev start --tls --detach", home)
    command = [str(Path(sys.executable).with_name("raftos")), "dashboard", "--print"]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=console.environment(home)
    ) as relay:
        assert relay.stdout is not None
        with browser.page() as page:
            page.goto(relay.stdout.readline().strip())
            page.get_by_role("heading", name="Nodes").wait_for()
            page.evaluate("location.hash = '#/keys/'")
            page.get_by_label("Key", exact=True).fill("through")
            page.get_by_label("Value").fill("the relay")
            page.get_by_role("button", name="Save").click()
            page.get_by_role("heading", name="through").wait_for()
            relay.send_signal(signal.SIGINT)
            _, errors = relay.communicate(timeout=10)
    assert relay.returncode == 130
    assert errors.strip() == ""
    assert printed("raftos kv get through", home) == "the relay"
