"""The dashboard's page for services."""

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect

from tests.web.conftest import printed
from tools import browser

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]


def test_page_scales_a_service_and_shows_its_rollout(home):
    options = "--port http --check none --route shop.test --drain 0 --min-healthy 1s --wait"
    printed(f"raftos service run web {options} -- sleep 200", home)
    with browser.page() as page:
        page.goto(printed("raftos dashboard --print", home))
        page.get_by_role("link", name="Services", exact=True).click()
        page.get_by_role("link", name="web").click()
        page.get_by_label("Replicas").fill("3")
        page.get_by_role("button", name="Scale").click()
        expect(page.get_by_role("cell", name="healthy", exact=True)).to_have_count(3, timeout=60_000)
        printed("raftos service update web --min-healthy 1h -- sleep 201", home)
        expect(page.get_by_label("Rollout")).to_have_attribute("value", "1", timeout=60_000)
        printed("raftos service update web -- sh -c 'exit 7 # <b>'", home)
        expect(page.locator(".problem")).to_contain_text("exit code 7", timeout=60_000)
        page.get_by_role("button", name="Definition").click()
        expect(page.get_by_role("cell", name="exit 7 # <b>", exact=True)).to_be_visible()
        assert Axe().run(page).response["violations"] == []
        page.set_viewport_size({"width": 360, "height": 740})
        assert page.evaluate("document.querySelector('nav').scrollWidth") <= 360


def test_overview_names_a_service_that_is_down(home):
    printed("raftos service run broken -- sh -c 'echo no database >&2; exit 3'", home)
    with browser.page() as page:
        page.goto(printed("raftos dashboard --print", home))
        notice = page.locator(".alarm", has_text="has no healthy instance")
        expect(notice).to_contain_text("exit code 3: no database", timeout=90_000)
        notice.get_by_role("link", name="broken").click()
        expect(page.get_by_role("heading", name="broken")).to_be_visible()


def test_page_shows_use_newest_output_and_definition_and_stops_a_service(home):
    options = "--replicas 3 --drain 0 --min-healthy 0 --env LOG=hunter1"
    printed(f"raftos service run counter {options} -- sh -c 'seq 300; exec sleep 200'", home)
    printed("raftos service update counter --env LOG=hunter2 --memory 200MiB --wait", home)
    with browser.page() as page:
        page.set_viewport_size({"width": 1280, "height": 800})
        page.goto(printed("raftos dashboard --print", home))
        page.get_by_role("link", name="Services", exact=True).click()
        page.get_by_role("link", name="counter").click()
        expect(page.get_by_role("log")).to_contain_text("300", timeout=30_000)
        expect(page.get_by_role("log")).to_be_in_viewport(ratio=0.99)
        expect(page.locator("td[data-title=Memory]", has_text="iB")).to_have_count(3, timeout=30_000)
        assert Axe().run(page).response["violations"] == []
        page.get_by_role("button", name="Definition").click()
        expect(page.get_by_role("table", name="Definition")).to_contain_text("200.0 MiB")
        expect(page.get_by_role("table", name="Versions")).to_contain_text("env.LOG: (hidden) → (hidden)")
        assert "hunter" not in page.content()
        page.once("dialog", lambda dialog: dialog.accept())
        page.get_by_role("button", name="Stop").click()
        expect(page.get_by_role("link", name="counter")).to_contain_text("stopped", timeout=30_000)
