"""The dashboard in a real browser, against real daemons, including member failures."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from axe_playwright_python.sync_playwright import Axe

from tests.web.conftest import printed
from tools import browser

if TYPE_CHECKING:
    from playwright.sync_api import Page

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]

PLACES = (
    "overview",
    "tasks",
    "tasks/",
    "files",
    "files/docs/README.md",
    "chat",
    "chat/general",
    "keys",
    "keys/greeting",
    "events",
    "more",
    "more/cluster",
    "more/quota",
    "more/secrets",
    "more/access",
    "nodes/n1",
)
HOSTILE = "<img src=x onerror=alert(1)>/../a?b#c% 😀"


@pytest.fixture(scope="module")
def used(home: Path) -> Path:
    """The cluster, populated with data for each page."""
    printed("raftos kv put greeting hello", home)
    printed("raftos chat create general", home)
    printed("raftos chat send general welcome", home)
    printed("raftos task submit --wait -- echo done", home)
    printed("echo hello | raftos fs put - /docs/README.md", home)
    return home


@pytest.fixture
def page(used: Path) -> Iterator[Page]:
    """The dashboard's overview page, signed in through `raftos dashboard`."""
    with browser.page() as opened:
        opened.goto(printed("raftos dashboard --print", used))
        opened.get_by_role("heading", level=1).wait_for()
        yield opened


def at(page: Page, place: str) -> None:
    page.evaluate("place => { location.hash = `#/${place}`; }", place)
    page.wait_for_timeout(700)


def number_of(home: Path, endpoint: str) -> int:
    """Return the `raftos dev` number of the member at `endpoint`."""
    nodes = json.loads(printed("raftos dev status -o json", home))["nodes"]
    return 1 + next(place for place, node in enumerate(nodes) if endpoint.startswith(node["endpoint"]))


def test_pages_load_without_errors_or_overflow(page: Page) -> None:
    """No resource fails to load, no security policy is violated, and nothing overflows on a phone."""
    errors: list[str] = []
    page.on("console", lambda message: errors.append(message.text))
    page.on("pageerror", lambda error: errors.append(str(error)))
    for width in (1280, 390):
        page.set_viewport_size({"width": width, "height": 844})
        for place in PLACES:
            at(page, place)
            assert page.evaluate("document.documentElement.scrollWidth") <= width, (width, place)
    assert not errors


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_pages_have_no_accessibility_violations(page: Page, scheme: str) -> None:
    """axe-core checks contrast, accessible names, headings and keyboard access."""
    page.emulate_media(color_scheme="dark" if scheme == "dark" else "light", reduced_motion="reduce")
    for place in PLACES:
        at(page, place)
        found = Axe().run(page).response["violations"]
        violations = [(each["id"], [node["html"][:200] for node in each["nodes"]]) for each in found]
        assert not violations, place


def test_user_input_is_escaped(page: Page, used: Path) -> None:
    """A key that looks like HTML is shown as text, and its URL still works after a reload."""
    alerts: list[str] = []
    page.on("dialog", lambda dialog: alerts.append(dialog.message))
    at(page, "keys/")
    page.get_by_label("Key", exact=True).fill(HOSTILE)
    page.get_by_label("Value").fill(HOSTILE)
    page.get_by_role("button", name="Save").click()
    page.get_by_role("heading", name=HOSTILE).wait_for()
    page.reload()
    page.get_by_role("heading", name=HOSTILE).wait_for()
    assert page.get_by_label("Value").input_value() == HOSTILE
    assert not alerts


def test_dashboard_fails_over_to_another_member(page: Page, used: Path) -> None:
    """After its member is killed, the page stays signed in, and no chat message is lost or duplicated."""
    at(page, "chat/general")
    page.get_by_text("welcome").wait_for()
    before = page.url
    number = number_of(used, before)
    printed(f"raftos dev kill {number}", used)
    killed_s = time.monotonic()
    for message in ("one", "two", "three"):
        printed(f"raftos chat send general {message}", used)
    page.get_by_text("three").wait_for()
    assert time.monotonic() - killed_s < 12
    assert page.url.split("/#")[0] != before.split("/#")[0]
    assert page.locator(".messages li p:not(.by)").all_text_contents() == ["welcome", "one", "two", "three"]
    printed(f"raftos dev restart {number}", used)


def test_dashboard_is_read_only_without_quorum_and_keeps_input(page: Page, used: Path) -> None:
    """The rejected text stays in the form, and can be saved once the members are back."""
    at(page, "keys/greeting")
    page.get_by_label("Value").wait_for()
    own = number_of(used, page.url)
    others = [number for number in (1, 2, 3) if number != own]
    for number in others:
        printed(f"raftos dev kill {number}", used)
    try:
        page.get_by_text("Read-only: no quorum").first.wait_for()
        page.get_by_label("Value").fill("typed meanwhile")
        page.get_by_role("button", name="Save").click()
        page.locator("form .problem").wait_for()
        assert page.get_by_label("Value").input_value() == "typed meanwhile"
    finally:
        for number in others:
            printed(f"raftos dev restart {number}", used)
    page.get_by_text("Read-only: no quorum").first.wait_for(state="detached")
    page.get_by_role("button", name="Save").click()
    page.locator("form .fine").wait_for()
    assert printed("raftos kv get greeting", used) == "typed meanwhile"


def test_concurrent_edit_is_reported(page: Page, used: Path) -> None:
    """The user's text is kept, and one click loads the other client's value."""
    printed("raftos kv put shared first", used)
    at(page, "keys/shared")
    page.get_by_label("Value").fill("mine")
    printed("raftos kv put shared theirs", used)
    page.get_by_text("Another client wrote version").wait_for()
    assert page.get_by_label("Value").input_value() == "mine"
    page.get_by_role("button", name="Take theirs").click()
    assert page.get_by_label("Value").input_value() == "theirs"


def set_visibility(tab: Page, *, hidden: bool) -> None:
    """Fake a tab's visibility, since a headless browser treats every tab as visible."""
    tab.evaluate(
        """hidden => {
            Object.defineProperty(document, "hidden", { configurable: true, get: () => hidden });
            document.dispatchEvent(new Event("visibilitychange"));
        }""",
        hidden,
    )


def test_ten_tabs_stay_usable(page: Page) -> None:
    """Browsers allow six connections per address, so hidden tabs must hold none."""
    tabs = [page]
    for _ in range(9):
        set_visibility(tabs[-1], hidden=True)
        tabs.append(page.context.new_page())
        tabs[-1].goto(page.url)
        tabs[-1].get_by_role("heading", name="Nodes").wait_for()
    for before, tab in pairwise((tabs[-1], *tabs)):
        set_visibility(before, hidden=True)
        set_visibility(tab, hidden=False)
        at(tab, "keys")
        tab.get_by_role("link", name="greeting").wait_for()


def test_viewer_sees_no_write_buttons(used: Path) -> None:
    """The viewer's token is entered in the sign-in form."""
    token = printed("raftos token create --role viewer", used).splitlines()[0]
    endpoint = json.loads(printed("raftos dev status -o json", used))["nodes"][0]["endpoint"]
    with browser.page() as page:
        page.goto(endpoint)
        page.get_by_role("button", name="With a token").click()
        page.get_by_label("A token").fill(token)
        page.get_by_role("button", name="Sign in").click()
        page.get_by_role("heading", name="Nodes").wait_for()
        at(page, "keys/greeting")
        assert page.get_by_role("button", name="Save").count() == 0
        assert page.get_by_role("button", name="Make leader").count() == 0
