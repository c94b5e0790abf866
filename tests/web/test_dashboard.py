"""The dashboard in a real browser, on real daemons that die."""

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
    """The cluster with something to show on each page."""
    printed("raftos kv put greeting hello", home)
    printed("raftos chat create general", home)
    printed("raftos chat send general welcome", home)
    printed("raftos task submit --wait -- echo done", home)
    printed("echo hello | raftos fs put - /docs/README.md", home)
    return home


@pytest.fixture
def page(used: Path) -> Iterator[Page]:
    """The overview, signed in as `raftos dashboard` does it."""
    with browser.page() as opened:
        opened.goto(printed("raftos dashboard --print", used))
        opened.get_by_role("heading", level=1).wait_for()
        yield opened


def at(page: Page, place: str) -> None:
    page.evaluate("place => { location.hash = `#/${place}`; }", place)
    page.wait_for_timeout(700)


def number_of(home: Path, endpoint: str) -> int:
    """The number by which `raftos dev` knows the member there."""
    nodes = json.loads(printed("raftos dev status -o json", home))["nodes"]
    return 1 + next(place for place, node in enumerate(nodes) if endpoint.startswith(node["endpoint"]))


def test_no_page_gives_the_browser_a_reason_to_complain(page: Page) -> None:
    """Nothing fails to load, no policy is broken, and nothing sticks out on a phone."""
    complaints: list[str] = []
    page.on("console", lambda message: complaints.append(message.text))
    page.on("pageerror", lambda error: complaints.append(str(error)))
    for width in (1280, 390):
        page.set_viewport_size({"width": width, "height": 844})
        for place in PLACES:
            at(page, place)
            assert page.evaluate("document.documentElement.scrollWidth") <= width, (width, place)
    assert not complaints


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_everybody_can_use_every_page(page: Page, scheme: str) -> None:
    """The rules of axe-core: contrast, names for what can be clicked, headings, keyboard."""
    page.emulate_media(color_scheme="dark" if scheme == "dark" else "light", reduced_motion="reduce")
    for place in PLACES:
        at(page, place)
        found = Axe().run(page).response["violations"]
        told = [(each["id"], [node["html"][:200] for node in each["nodes"]]) for each in found]
        assert not told, place


def test_whatever_people_write_stays_text(page: Page, used: Path) -> None:
    """A name that looks like a script is a name, and has an address that works."""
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


def test_it_goes_on_at_another_member(page: Page, used: Path) -> None:
    """The member that serves the page is killed: same room, signed in, nothing missing or doubled."""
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


def test_without_a_majority_one_reads_on_and_loses_nothing_typed(page: Page, used: Path) -> None:
    """The refused text is still in the form, and can be saved once the members are back."""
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


def test_the_second_of_two_writers_is_told(page: Page, used: Path) -> None:
    """Somebody changes the key while it is edited: the own text stays, theirs is a click away."""
    printed("raftos kv put shared first", used)
    at(page, "keys/shared")
    page.get_by_label("Value").fill("mine")
    printed("raftos kv put shared theirs", used)
    page.get_by_text("Another client wrote version").wait_for()
    assert page.get_by_label("Value").input_value() == "mine"
    page.get_by_role("button", name="Take theirs").click()
    assert page.get_by_label("Value").input_value() == "theirs"


def turn(tab: Page, *, hidden: bool) -> None:
    """Tell a tab that it is hidden, or shown; without a screen the browser takes all of them for shown."""
    tab.evaluate(
        """hidden => {
            Object.defineProperty(document, "hidden", { configurable: true, get: () => hidden });
            document.dispatchEvent(new Event("visibilitychange"));
        }""",
        hidden,
    )


def test_ten_tabs_stay_usable(page: Page) -> None:
    """Browsers allow six connections to one address: hidden tabs hold none."""
    tabs = [page]
    for _ in range(9):
        turn(tabs[-1], hidden=True)
        tabs.append(page.context.new_page())
        tabs[-1].goto(page.url)
        tabs[-1].get_by_role("heading", name="Nodes").wait_for()
    for before, tab in pairwise((tabs[-1], *tabs)):
        turn(before, hidden=True)
        turn(tab, hidden=False)
        at(tab, "keys")
        tab.get_by_role("link", name="greeting").wait_for()


def test_a_viewer_finds_no_button_that_is_refused(used: Path) -> None:
    """With a token of that role, put into the form."""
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
