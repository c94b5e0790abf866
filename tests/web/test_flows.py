"""The dashboard's drawing of a flow."""

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tools import browser

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]

FLOW = """
name = "<b>daily</b>"
steps.fetch = { command = "true", count = 2 }
steps.clean = { command = "true", after = ["fetch"] }
steps.check = { command = "echo broken; false", after = ["fetch"] }
steps.report = { command = "true", after = ["fetch", "clean", "check"] }
"""


def test_flow_is_drawn_with_its_states_and_links_to_tasks(home):
    (home / "flow.toml").write_text(FLOW)
    printed("raftos kv put .flows/other/bad '[1]' && raftos flow run flow.toml --detach", home)
    with browser.page() as page:
        page.goto(printed("raftos dashboard --print", home))
        page.get_by_role("link", name="Flows", exact=True).click()
        page.get_by_role("link", name="<b>daily</b>").click()
        states = ["fetch: succeeded", "clean: succeeded", "check: failed", "report: skipped"]
        expect(page.locator(".flow title")).to_have_text(states, timeout=60_000)
        expect(page.locator(".flow path")).to_have_count(5)
        expect(page.locator(".list li")).to_contain_text("failed")
        page.locator(".flow .failed").click()
        expect(page.get_by_role("log")).to_contain_text("broken", timeout=60_000)
