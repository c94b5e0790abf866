"""`/docs` in a real browser, on a real cluster. Needs chromium; continuous integration installs it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.web.conftest import printed
from tools import browser

if TYPE_CHECKING:
    from playwright.sync_api import Page

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]


@dataclass
class Visit:
    """A visit to `/docs`, which records the page's requests and its console messages and errors."""

    page: Page
    endpoint: str
    asked: list[str] = field(default_factory=list)
    complaints: list[str] = field(default_factory=list)

    def open(self) -> None:
        page = self.page
        page.set_default_timeout(90_000)  # Swagger UI takes seconds of CPU to resolve some 300 operations.
        page.on("request", lambda request: self.asked.append(request.url))
        page.on("console", lambda message: self.complaints.append(message.text))
        page.on("pageerror", lambda error: self.complaints.append(str(error)))
        page.goto(f"{self.endpoint}/docs")
        page.locator(".opblock").first.wait_for()

    def show(self, tag: str) -> None:
        """Filter by tag, because Swagger UI renders only the operations in the viewport."""
        self.page.fill(".operation-filter-input", tag)
        # The filter is debounced. A click is lost if the list moves while the button is down.
        self.page.locator(f'.opblock-tag:not([data-tag="{tag}"])').first.wait_for(state="detached")


@pytest.fixture
def visit(home: Path) -> Iterator[Visit]:
    """The `/docs` page of the first member, freshly loaded."""
    member = json.loads(printed("raftos dev status -o json", home))["nodes"][0]
    with browser.page() as page:
        visit = Visit(page, member["endpoint"])
        visit.open()
        yield visit


def test_page_shows_the_api_without_external_requests(visit: Visit) -> None:
    """Every request goes to the member itself, and the browser logs no errors."""
    visit.page.set_viewport_size({"width": 1280, "height": 24_000})
    for path in ("/v1/kv/put", "/v1/status", "/livez"):
        visit.page.locator(f'[data-path="{path}"]').first.wait_for()
    shown = visit.page.locator(".opblock-summary-path").all_text_contents()
    assert {path.replace("\u200b", "") for path in shown} >= {"/v1/kv/put", "/v1/status", "/livez"}
    elsewhere = [url for url in visit.asked if not url.startswith((f"{visit.endpoint}/", "data:"))]
    assert not elsewhere
    assert not visit.complaints


def test_try_it_out_sends_a_real_request(visit: Visit, home: Path) -> None:
    """A write sent from the page is visible to other clients, and the page shows the real response."""
    browser.authorize(visit.page, printed("raftos token show", home))
    visit.show("kv")
    operation = browser.try_out(visit.page, "kv", "kv_put")
    answer = operation.locator(".live-responses-table .response")
    assert answer.locator(".response-col_status").text_content() == "200"
    assert '"version": 1' in (answer.locator(".highlight-code").first.text_content() or "")
    assert printed("raftos kv get greeting", home) == "hello"
    assert not visit.complaints


def test_request_without_a_token_gets_401(visit: Visit) -> None:
    """The page can be viewed without a token, but requests need one."""
    visit.show("kv")
    operation = browser.try_out(visit.page, "kv", "kv_list")
    answer = operation.locator(".live-responses-table .response")
    assert answer.locator(".response-col_status").text_content() == "401"
    assert "unauthorized" in (answer.text_content() or "")


def test_token_is_not_stored_in_the_browser(visit: Visit, home: Path) -> None:
    browser.authorize(visit.page, printed("raftos token show", home))
    assert visit.page.evaluate("localStorage.length + sessionStorage.length + document.cookie.length") == 0


def test_documentation_screenshot_is_small() -> None:
    """Regenerate it with `python -m tools.screenshots`."""
    picture = Path(__file__).parents[2] / "docs" / "images" / "api-docs.png"
    assert picture.read_bytes().startswith(b"\x89PNG")
    assert picture.stat().st_size < 200_000
