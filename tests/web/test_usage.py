"""The dashboard's pages for usage and accounts, and the load forecast."""

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tools import browser

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]


def test_usage_and_accounts_follow_the_cluster(home):
    for command in (
        "task submit --wait -- true",
        "ledger account create mint --floor -9",
        "ledger account create a/b",
    ):
        printed(f"raftos {command}", home)
    with browser.page() as page:
        page.goto(printed("raftos dashboard --print", home))
        page.get_by_role("link", name="Usage", exact=True).click()
        expect(page.locator("td")).to_contain_text(["admin"], timeout=60_000)
        for name in ("Accounts", "a/b"):
            page.get_by_role("link", name=name, exact=True).first.click()
        printed("raftos ledger transfer mint a/b 7 --memo '<b>text</b>'", home)
        expect(page.locator("td")).to_contain_text(["transfer", "mint", "7", "<b>text</b>"], timeout=60_000)
        page.evaluate("location.hash = '#/nodes/n1'")
        expect(page.get_by_text("in 3 min")).to_be_visible(timeout=60_000)
    assert "forecast.cpu_percent" in printed("raftos node show n1", home)
