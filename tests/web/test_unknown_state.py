"""The dashboard shows what it cannot confirm as unknown, and leaves only a member that is gone."""

import json
import re

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tests.web.pages import check_layouts, chromium, press, tab, visit
from tests.web.test_incident import killed
from tests.web.test_sign_out import wait_until_live

__all__ = ["chromium", "tab"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]

OVERLOADED = {"error": {"code": "overloaded", "message": "too many requests are waiting"}}


def run_service(home, name, options="--drain 0"):
    printed(f"raftos service run {name} --cpu 0.01 --min-healthy 0 {options} --wait -- sleep 600", home)


def test_failed_query_is_not_shown_as_healthy(tab):
    expect(tab.get_by_role("heading", name="Cluster healthy")).to_be_visible()
    tab.route("**/v1/services/list*", lambda route: route.fulfill(status=503, json=OVERLOADED))
    expect(tab.get_by_role("heading", name="Partly unknown")).to_be_visible()
    tab.unroute_all()
    expect(tab.get_by_role("heading", name="Cluster healthy")).to_be_visible()


def test_page_stays_at_a_slow_member(tab):
    origin = tab.evaluate("location.origin")
    tab.route(f"{origin}/v1/status", lambda _route: None)  # It is never answered.
    expect(tab.get_by_role("heading", name="Cluster state unknown")).to_be_visible()
    for _ in range(2):  # Each follows a poll that has timed out.
        tab.wait_for_event("request", lambda request: request.url == f"{origin}/v1/status")
    expect(tab.get_by_role("status")).to_contain_text("n1 is slow")
    tab.unroute_all(behavior="ignoreErrors")
    expect(tab.get_by_role("heading", name="Cluster healthy")).to_be_visible()
    assert tab.evaluate("location.origin") == origin


def test_page_leaves_a_frozen_member(tab, home):
    wait_until_live(tab, "1")
    printed("raftos dev pause 1", home)
    try:
        wait_until_live(tab, "[23]")
    finally:
        printed("raftos dev resume 1", home)


def test_page_stays_if_the_next_member_fails_during_the_question(tab):
    origin = tab.evaluate("location.origin")
    visit(tab, "keys/")
    tab.get_by_label("Value").fill("unsaved")
    tab.evaluate("() => { window.confirm = () => (window.wasAsked = true); }")
    probes = []

    def probe(route):
        if tab.evaluate("window.wasAsked"):
            probes.append(route.request.url)
            route.abort()
        else:
            route.continue_()

    tab.route("**/livez", probe)
    tab.route(f"{origin}/v1/**", lambda route: route.abort())
    expect(tab.locator(".banner")).to_contain_text("No member is reachable")
    assert probes
    expect(tab.get_by_label("Value")).to_have_value("unsaved")
    tab.unroute_all(behavior="ignoreErrors")


def test_service_is_stopping_until_its_processes_end(tab, home):
    run_service(home, "draining", "--drain 90s")
    visit(tab, "services/draining")
    press(tab, "Stop")
    row = tab.get_by_role("link", name="draining")
    expect(row).to_contain_text("stopping, 1 left")
    assert re.search(r"draining +stopping", printed("raftos service ls", home))
    [instance] = json.loads(printed("raftos service show draining -o json", home))["instances"]
    printed(f"raftos task cancel {instance['id']}", home)
    expect(row).to_contain_text("stopped")
    expect(tab.locator(".pane")).not_to_contain_text(re.compile("stopping", re.IGNORECASE))


def test_restart_leaves_no_message(tab, home):
    run_service(home, "again")
    visit(tab, "services/again")
    press(tab, "Restart")
    printed("until raftos service ls | grep -E 'again +healthy +1/1 +2'; do sleep 1; done", home)
    expect(tab.get_by_role("link", name="again")).to_contain_text("healthy")
    expect(tab.get_by_role("status")).to_have_count(0)


def test_each_page_is_unknown_while_all_members_are_down(tab, home, tmp_path):
    run_service(home, "web")
    expect(tab.get_by_role("heading", name="Cluster healthy")).to_be_visible()
    origin = tab.evaluate("location.origin")
    watchers = {}
    for place in ("services/web", "tasks", "nodes/n1"):
        watchers[place] = tab.context.new_page()
        watchers[place].goto(f"{origin}/#/{place}")
        wait_until_live(watchers[place])
    expect(watchers["services/web"].get_by_role("cell", name="healthy", exact=True)).to_be_visible()
    with killed(home, 3, 2, 1):
        heading = tab.locator(".verdict.bad")
        expect(heading).to_contain_text(re.compile("Cluster state unknown.*No member is reachable.*Check"))
        expect(tab.locator(".who", has_text="n1").locator("small")).to_have_text("unknown")
        check_layouts(tab, tmp_path / "overview")
        for watcher in watchers.values():
            expect(watcher.locator(".banner.bad")).to_contain_text("Cluster state unknown")
        expect(watchers["services/web"].locator("main")).not_to_contain_text("healthy")
        expect(watchers["nodes/n1"].locator(".verdict")).to_contain_text("unknown")
        mark = watchers["tasks"].locator(".state.running").first
        assert mark.evaluate("mark => getComputedStyle(mark, '::before').content").startswith('"was')
        check_layouts(watchers["tasks"], tmp_path / "tasks")
        check_layouts(watchers["services/web"], tmp_path / "service")
        assert tab.url.startswith(origin)
    expect(tab.get_by_role("heading", name="Cluster state unknown")).to_have_count(0)
