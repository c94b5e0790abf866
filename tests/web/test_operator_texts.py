"""The sign-in form, a node's page and the events say what has happened."""

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tests.web.pages import check_layouts, chromium, press, sign_in, tab, visit
from tests.web.test_incident import killed

__all__ = ["chromium", "tab"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]

REASON = "<b>disk</b> https://tickets.example/" + "a" * 150


def test_shortened_token_is_named(tab):
    press(tab, "Sign out")
    sign_in(tab, "raftos_plain_abc…")
    expect(tab.get_by_role("alert")).to_contain_text("contains “…”")


def test_own_new_password_is_explained_and_a_short_one_gets_a_warning(tab, home):
    printed("echo correct horse | raftos user put ann --role admin", home)
    press(tab, "Sign out")
    tab.get_by_label("Name").fill("ann")
    tab.get_by_label("Password").fill("correct horse")
    press(tab, "Sign in")
    tab.get_by_title("ann, admin").wait_for()
    visit(tab, "users")
    tab.locator("form [name=name]").fill("bob")
    tab.locator("form [name=password]").fill("x")
    press(tab, "Save")
    expect(tab.get_by_role("status")).to_contain_text("easy to guess")
    visit(tab, "users/ann")
    tab.get_by_role("heading", name="Change ann").wait_for()
    tab.locator("form [name=password]").fill("y")
    press(tab, "Save")
    expect(tab.get_by_role("alert")).to_contain_text("Your password was changed")
    expect(tab.get_by_role("alert")).to_contain_text("easy to guess")


def test_drain_keeps_a_rejected_reason_and_is_shown_with_its_author(tab, tmp_path):
    visit(tab, "nodes/n2")
    press(tab, "Drain")
    tab.get_by_label("Reason").fill("é" * 200)
    press(tab, "Drain n2")
    expect(tab.locator("form .problem")).to_contain_text("256")
    expect(tab.get_by_label("Reason")).to_have_value("é" * 200)
    tab.get_by_label("Reason").fill(REASON)
    press(tab, "Drain n2")
    expect(tab.locator(".verdict.warn")).to_contain_text(REASON)
    check_layouts(tab, tmp_path / "drained")
    tab.set_viewport_size({"width": 390, "height": 844})
    expect(tab.get_by_role("button", name="Undrain")).to_be_in_viewport(ratio=1)
    press(tab, "Undrain")
    expect(tab.locator(".verdict.ok")).to_be_visible()
    visit(tab, "events")
    expect(tab.locator(".feed")).to_contain_text(f"n2 was drained by admin: {REASON}")


def test_events_name_secrets_restarts_and_each_lost_member(tab, home):
    printed("raftos secret set db/password x && raftos secret rm db/password", home)
    visit(tab, "events")
    feed = tab.locator(".feed")
    expect(feed).to_contain_text("secret db/password written")
    expect(feed).to_contain_text("secret db/password deleted")
    with killed(home, 2):
        expect(feed).to_contain_text("n2 went down")
        with killed(home, 3):  # Without a quorum, the cluster cannot record this.
            expect(feed).to_contain_text("n3 stopped responding", timeout=40_000)
    expect(feed).to_contain_text("n3 responds again")
    expect(
        feed.locator("li", has_text="n2 is back").or_(feed.locator("li", has_text="n2 restarted")).first
    ).to_be_visible()
    expect(feed.locator("li", has_text="n2 joined")).to_have_count(1)
    expect(feed).not_to_contain_text("n2 stopped responding")
