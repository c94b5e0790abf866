"""The dashboard in a real browser, against real daemons, including member failures."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote

import pytest
from axe_playwright_python.sync_playwright import Axe

from tests.web.conftest import printed
from tests.web.pages import OVERFLOWS, number_of, set_visibility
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
    "nodes",
    "services",
    "services/web",
    "flows",
    "flows/{flow}",
    "tasks/{task}",
    "triggers",
    "triggers/report",
    "sessions",
    "usage",
    "accounts",
    "accounts/team",
    "users",
    "users/ann",
    "tokens",
    "teams",
    "teams/lab",
    "policies",
    "policies/team",
    "secrets",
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
    (home / "flow.toml").write_text('steps.fetch.command = "echo fetched"')
    for command in (
        "flow run flow.toml",
        "service run web --cpu 0.1 -- sh -c 'echo listening; sleep 999'",
        "trigger add report --cron @yearly -- echo reported",
        "trigger fire report",
        "ledger account create team",
        "policy set team --write kv:team/",
        "user put ann --role viewer --keep --policy team",
        "secret set db/password x",
        "team create lab",
    ):
        printed(f"raftos {command}", home)
    return home


@pytest.fixture(scope="module")
def places(used: Path) -> list[str]:
    flow = printed("raftos kv ls .flows/ -o name", used).removeprefix(".flows/")
    task = printed("raftos task ls --name echo -o name", used)
    return [place.format(flow=quote(flow, safe=""), task=task) for place in PLACES]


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


@pytest.mark.timeout(400)
@pytest.mark.parametrize(("width", "scheme"), [(1280, "light"), (390, "dark")])
def test_pages_load_without_errors_overflow_or_accessibility_violations(
    page: Page, places: list[str], tmp_path: Path, width: int, scheme: str
) -> None:
    """axe-core checks contrast, names, headings and keyboard access. Screenshots are left in `tmp_path`."""
    problems: list[object] = []
    # A job without output files has no folder for them.
    page.on(
        "console", lambda message: "%2Foutput" in message.location["url"] or problems.append(message.text)
    )
    page.on("pageerror", lambda error: problems.append(str(error)))
    page.emulate_media(color_scheme="dark" if scheme == "dark" else "light", reduced_motion="reduce")
    page.set_viewport_size({"width": width, "height": 844})
    sidebar = page.locator("nav a:not(.brand)").evaluate_all("links => links.map(link => link.hash.slice(2))")
    assert set(sidebar) <= set(places)
    for number, place in enumerate(places):
        at(page, place)
        page.locator(".loading").first.wait_for(state="detached")
        page.screenshot(path=tmp_path / f"{number:02}.png")
        if page.evaluate(OVERFLOWS):
            problems.append(f"{place} scrolls sideways")
        violations = Axe().run(page).response["violations"]
        problems += [(place, each["id"], each["nodes"][0]["html"][:200]) for each in violations]
    assert not problems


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
    for message in ("one", "two", "three"):
        printed(f"raftos chat send general {message}", used)
    page.get_by_text("three").wait_for()
    assert page.url.split("/#")[0] != before.split("/#")[0]
    assert page.locator(".messages li p:not(.by)").all_text_contents() == ["welcome", "one", "two", "three"]
    printed(f"raftos dev restart {number}", used)


def test_dashboard_leaves_a_member_that_is_cut_off(page: Page, used: Path) -> None:
    at(page, "keys/greeting")
    number = number_of(used, page.url)
    printed(f"raftos dev partition {number}", used)
    try:
        page.get_by_text(re.compile(f"live, via n[^{number}]")).wait_for()
        assert number_of(used, page.url) != number
        page.get_by_label("Value").wait_for()
    finally:
        printed("raftos dev heal", used)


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
    token = printed("raftos token create --role viewer --policy unrestricted", used).splitlines()[0]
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
