"""The dashboard's page of triggers."""

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tools import browser

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]


def test_triggers_show_next_and_last_runs(home):
    printed("raftos trigger add report --cron '30 2 15 6 *' --zone Europe/Berlin -- sleep 1", home)
    with browser.page() as page:
        page.goto(printed("raftos dashboard --print", home))
        for name in ("Tasks", "Triggers", "report"):
            page.get_by_role("link", name=name, exact=True).click()
        page.get_by_role("button", name="Run now").click()
        expect(page.locator("tbody")).to_contain_text("succeeded", timeout=60_000)
        page.get_by_role("link", name="All triggers").click()
        expect(page.locator("td")).to_contain_text(
            ["report", "active", "-06-15 02:30:00 CEST", "succeeded"], timeout=60_000
        )
