"""Opens the dashboard in a browser, and acts on its pages."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page, expect

from tests.web.conftest import printed
from tools import browser

expect.set_options(timeout=browser.TIMEOUT_MS)

OVERFLOWS = """[document.documentElement, ...document.querySelectorAll(".table, nav")]
    .some(each => each.scrollWidth > each.clientWidth)"""


@pytest.fixture
def page(home):
    errors = []
    with browser.page() as opened:
        opened.on("pageerror", lambda error: errors.append(str(error)))
        opened.goto(printed("raftos dashboard --print", home))
        opened.get_by_role("heading", name="Nodes").wait_for()
        yield opened
    assert not errors


def visit(page, place):
    page.evaluate("place => { location.hash = `#/${place}`; }", place)


def call(page, kind, name, /, **fields):
    script = "async ([kind, ...rest]) => (await import('/page/live.js'))[kind](...rest)"
    return page.evaluate(script, [kind, name, fields])


def submit(page, *argv, spec=None, **options):
    return call(page, "command", "tasks/submit", spec={"argv": list(argv), **(spec or {})}, **options)["id"]


def fact(page, label):
    return page.locator(f".facts dt:text-is('{label}') + dd")


def check_layouts(page: Page, screenshot: Path) -> None:
    """Check the page at a phone's and a desktop's width, and leave a screenshot of each."""
    for width in (390, 1280):
        page.set_viewport_size({"width": width, "height": 844})
        page.screenshot(path=f"{screenshot}-{width}.png")
        assert not page.evaluate(OVERFLOWS)
        assert not Axe().run(page).response["violations"]


def number_of(home: Path, endpoint: str) -> int:
    """Return the `raftos dev` number of the member at `endpoint`."""
    nodes = json.loads(printed("raftos dev status -o json", home))["nodes"]
    return 1 + next(place for place, node in enumerate(nodes) if endpoint.startswith(node["endpoint"]))


def set_visibility(tab: Page, *, hidden: bool) -> None:
    """Fake a tab's visibility, since a headless browser treats every tab as visible."""
    tab.evaluate(
        """hidden => {
            Object.defineProperty(document, "hidden", { configurable: true, get: () => hidden });
            document.dispatchEvent(new Event("visibilitychange"));
        }""",
        hidden,
    )


def answer(page, action, *, accept, meanwhile=lambda: None):
    """Run an action that must open a confirmation, and accept or dismiss that."""

    def respond(dialog):
        meanwhile()
        dialog.accept() if accept else dialog.dismiss()

    page.once("dialog", respond)
    with page.expect_event("dialog"):
        action()


def drop(page, *paths, at=None):
    browser.drop(page, paths, at)


def press(page, name):
    page.get_by_role("button", name=name, exact=True).click()


def sign_in(page, token):
    """Sign in with a token, on the sign-in form."""
    press(page, "With a token")
    page.get_by_label("A token").fill(token)
    press(page, "Sign in")


def new_token(home, options):
    if re.search("--role (viewer|user)", options) and "--policy" not in options:
        options += " --policy unrestricted"
    return printed(f"raftos token create {options}", home).splitlines()[0]


@pytest.fixture(scope="module")
def chromium():
    with browser.page() as blank:
        yield blank.context.browser


@pytest.fixture
def tab(chromium, home):
    """Like `page`, at a laptop's size and in the module's one browser. It accepts every question."""
    errors = []
    with chromium.new_context(viewport={"width": 1366, "height": 650}) as context:
        context.set_default_timeout(browser.TIMEOUT_MS)
        opened = context.new_page()
        opened.on("pageerror", lambda error: errors.append(str(error)))
        opened.on("dialog", lambda dialog: dialog.accept())
        opened.goto(printed("raftos dashboard --print --endpoint n1", home))
        opened.get_by_role("heading", name="Nodes").wait_for()
        yield opened
    assert not errors
