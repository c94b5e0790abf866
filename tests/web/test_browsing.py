"""Browsing keys, locks, files and events in Chromium, at both widths. Screenshots are left in `tmp_path`."""

import re

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect

from tests.web.conftest import printed
from tests.web.pages import OVERFLOWS, call, page, visit

__all__ = ["page"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]


@pytest.fixture(params=[1280, 390])
def look(page, tmp_path, request):
    """A function that checks the layout and takes a screenshot."""
    page.set_viewport_size({"width": request.param, "height": 700})

    def check(name):
        page.screenshot(path=tmp_path / f"{name}.png")
        assert not page.evaluate(OVERFLOWS)
        assert not Axe().run(page).response["violations"]

    return check


def test_keys_are_browsed_by_folder(page, look):
    for key in (
        "top",
        "app/name",
        "app/db/host",
        "app/db/port",
        "app/<b>x</b>/y",
        *(f"many/{n}/k" for n in range(130)),
    ):
        call(page, "command", "kv/put", key=key, value="1")
    visit(page, "keys")
    rows = page.locator(".list .rows li span")
    expect(rows).to_have_text(["app/", "many/", "top"])
    page.get_by_role("button", name="app/").click()
    expect(rows).to_have_text(["Up to all keys", "<b>x</", "db/", "name"])
    look("folder")
    page.get_by_role("button", name="db/").click()
    page.get_by_role("link", name="port").click()
    expect(page.get_by_role("heading", name="app/db/port")).to_be_visible()
    page.reload()
    expect(rows).to_have_text(["Up to app/", "host", "port"])
    visit(page, "keys/")
    expect(page.get_by_label("Key", exact=True)).to_have_value("app/db/")
    visit(page, "keys")
    page.get_by_label("Key prefix").fill("app/d")
    expect(rows).to_have_text(["Up to all keys", "db/"])
    page.get_by_label("Key prefix").fill("many/")
    page.get_by_role("button", name="Show more").click()
    expect(rows).to_have_count(131)


def test_held_locks_show_their_holders_and_time_left(page, look):
    visit(page, "keys")
    name, holder = "deploy/" + "production-" * 9, "ann@<i>laptop</i>"
    token = call(page, "command", "kv/lock", name=name, holder=holder, ttl_ms=50_000)["token"]
    page.get_by_role("button", name="Locks 1 held").click()
    locks = page.get_by_label("Held locks")
    expect(locks).to_have_text(re.compile(rf"{name}{holder}[1-5]\d s left"))
    look("locks")
    call(page, "command", "kv/renew", name=name, token=token, ttl_ms=600_000)
    expect(locks).to_contain_text("9 min")
    call(page, "command", "kv/unlock", name=name, token=token)
    expect(page.get_by_text("No lock is held")).to_be_visible()


def test_lock_of_the_cli_shows_its_owner(page, home):
    printed("raftos lock acquire nightly --owner ci --ttl 10m", home)
    visit(page, "keys")
    page.get_by_label("Key prefix").fill("lock/nightly")
    expect(page.get_by_label("Held locks")).to_have_text(re.compile(r"^nightlyci\d+ min"))
    printed("raftos lock release nightly --force --yes", home)


def test_file_filter_searches_past_the_first_page(page, look, home):
    script = "mkdir -p tree/report; cd tree; touch $(seq -f a%03g 600) repoq report.txt repos é1; cd .."
    printed(f"cd {home}; {script}; raftos fs put -r tree /tree", home)
    visit(page, "files/tree")
    rows = page.locator(".rows li span")
    for start, names in (("PORT", ["report.txt", "report"]), ("é", ["é1"]), ("b", [])):
        page.get_by_label("Part of the name").fill(start)
        expect(rows).to_have_text(names)
        expect(page.get_by_role("button", name="Next page")).to_have_count(0)
        look(f"files-{start}")
    page.get_by_label("Part of the name").fill("a")
    page.get_by_role("button", name="Next page").click()
    expect(rows).to_have_count(100)


def test_late_response_does_not_replace_a_newer_file_list(page):
    call(page, "command", "files/mkdir", path="/late/a")
    held = []

    def hold(route):
        held.append((route, route.fetch()))
        page.evaluate("document.body.dataset.held = 'yes'")

    page.evaluate("() => { AbortSignal.timeout = () => new AbortController().signal; }")
    page.route("**/v1/files/list*", hold, times=1)
    visit(page, "files/late")
    page.wait_for_selector("body[data-held]")
    call(page, "command", "files/mkdir", path="/late/b")
    rows = page.locator(".rows li span")
    expect(rows).to_have_text(["a", "b"])
    [(route, response)] = held
    with page.expect_request_finished(lambda request: request == route.request):
        route.fulfill(response=response)
    call(page, "query", "files/stat", path="/late")  # Lets the page handle that response.
    assert rows.all_text_contents() == ["a", "b"]


def test_events_show_no_bookkeeping(page, look, home):
    printed(f"cd {home}; mkdir -p up/sub; echo 1 > up/sub/f; raftos fs put -r up /up", home)
    call(page, "command", "files/mkdir", path="/.jobs/admin/runs/1")
    call(page, "command", "kv/put", key="last", value="1")
    assert "inodes.changed" in printed("raftos events --since 0", home)
    visit(page, "events")
    expect(page.locator(".feed li").first).to_contain_text("last")
    expect(page.locator(".feed")).to_contain_text("/up")
    expect(page.locator(".feed")).not_to_contain_text(re.compile(r"inodes|files: |members: |\.jobs"))
    look("events")
