"""Jupyter, the desktop and the dashboard's sessions page in a real browser."""

import sys
import tempfile
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.cluster.harness.agents import isolated_agent, needs_root
from tests.deploy.tools import output, program
from tools import browser

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400), needs_root]
WAIT_MS = 120_000
HAS_WINDOW = """() => {
    const canvas = document.querySelector('#noVNC_container canvas');
    return canvas?.width && canvas.getContext('2d').getImageData(90, 90, 1, 1).data.join() === '0,255,0,255';
}"""


@pytest.fixture(scope="module")
def client(node, tmp_path_factory):
    program("tmux", "tmux")
    program("chromium", "chromium")
    with isolated_agent(node, tmp_path_factory.mktemp("agent")), node.client(timeout_s=30) as made:
        yield made


def open_app(client, app, **options):
    return client.sessions.open(app=app, where={"node": "agent"}, unenforced=True, **options).id


def test_desktop_shows_a_window(client):
    program("Xtigervnc", "tigervnc-standalone-server")
    session = open_app(client, "desktop")
    with client.sessions.forward(session) as forward, browser.page() as page:
        page.goto(forward.url, timeout=WAIT_MS)
        with client.sessions.attach(session) as terminal:
            terminal.write(b"xterm -bg '#00ff00' -geometry +0+0\n")
            page.wait_for_function(HAS_WINDOW, timeout=WAIT_MS, polling=250)
    assert client.sessions.close(session).state == "closed"


def test_jupyter_runs_a_cell(client, tmp_path):
    output(sys.executable, "-m", "pip", "install", "--target", tmp_path, "uv")
    uv = tmp_path / "bin/uv"
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        output(uv, "venv", "--python", "/usr/bin/python3", folder)
        output(uv, "pip", "install", "--python", folder, "jupyterlab>=4,<5")
        Path(folder).chmod(0o755)
        session = open_app(client, "jupyter", env={"PATH": f"{folder}/bin:/usr/bin:/bin"})
        with client.sessions.forward(session) as forward, browser.page() as page:
            page.set_default_timeout(WAIT_MS)
            assert page.request.get(f"http://127.0.0.1:{forward.port}/api/kernels").status == 403
            page.goto(forward.url)
            page.locator(".jp-LauncherCard[data-category=Notebook]").first.click()
            page.get_by_text("| Idle").wait_for()
            page.locator(".jp-Cell .cm-content").fill("6 * 7")
            page.keyboard.press("Shift+Enter")
            expect(page.locator(".jp-OutputArea-output")).to_have_text("42", timeout=WAIT_MS)
        assert client.sessions.close(session).state == "closed"


def test_dashboard_opens_lists_and_closes(node, client):
    with browser.page() as page:
        page.on("dialog", lambda dialog: dialog.accept())
        page.goto(node.cli("dashboard", "--print").stdout.strip())
        for name in ("Tasks", "Sessions"):
            page.get_by_role("link", name=name, exact=True).click()
        page.get_by_label("Allow unenforced limits").check()
        page.get_by_role("button", name="Open", exact=True).click()
        row = page.get_by_role("row").filter(has_text="raftos session attach")
        row.get_by_role("button", name="Close").click(timeout=WAIT_MS)
        expect(row).to_have_count(0, timeout=WAIT_MS)
    assert client.sessions.list(closed=True)[0].state in {"closing", "closed"}
