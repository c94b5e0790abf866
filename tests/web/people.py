"""Creates users and teams through an admin's page, and opens the dashboard as one of those users."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from functools import cache
from urllib.parse import urljoin

import pytest
from playwright.sync_api import Page

from raftos.security import passwords
from tests.web.pages import call, press
from tools import browser

PASSWORD = "correct horse battery"


@cache
def _password_hash() -> str:
    return passwords.hashed(PASSWORD)


def add_user(admin: Page, name: str, role: str = "user", **fields: object) -> None:
    call(admin, "command", "access/put_user", name=name, role=role, password=_password_hash(), **fields)


def add_team(admin: Page, team: str, ranks: Mapping[str, str]) -> None:
    """Create a team, and a user for each of its members."""
    call(admin, "command", "access/create_team", name=team)
    for user, rank in ranks.items():
        add_user(admin, user)
        call(admin, "command", "access/add_member", team=team, user=user, rank=rank)


@pytest.fixture
def open_as(chromium, tab):
    """A function that signs a user in at a place of the dashboard. The page accepts every question."""
    errors = []

    def open_page(user: str, place: str) -> Page:
        context = stack.enter_context(chromium.new_context(viewport={"width": 1366, "height": 650}))
        context.set_default_timeout(browser.TIMEOUT_MS)
        page = context.new_page()
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("dialog", lambda dialog: dialog.accept())
        page.goto(urljoin(tab.url, f"/#/{place}"))
        page.get_by_label("Name").fill(user)
        page.get_by_label("Password").fill(PASSWORD)
        press(page, "Sign in")
        page.get_by_text("live, via").wait_for()
        return page

    with ExitStack() as stack:
        yield open_page
    assert not errors
