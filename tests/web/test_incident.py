"""What the dashboard keeps and reports while nodes fail and return."""

import json
import re
import time
from contextlib import contextmanager

import pytest
from playwright.sync_api import expect

from tests.waiting import wait_until
from tests.web.conftest import printed
from tests.web.pages import call, check_layouts, chromium, new_token, press, sign_in, tab, visit

__all__ = ["chromium", "tab"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]

RESTARTS = 3
"""A member's registration does not always arrive before the leader's next poll."""
OUTAGE_S = 40
"""Well above what the assertions on times tolerate."""


@contextmanager
def killed(home, *numbers):
    for number in numbers:
        printed(f"raftos dev kill {number}", home)
    try:
        yield
    finally:
        for number in numbers:
            printed(f"raftos dev restart {number}", home)
        printed("raftos kv put recovered 1", home)


def start_slow_upload(tab, folder):
    visit(tab, f"files/{folder}")
    tab.get_by_text("Nothing here").wait_for()
    network = {"offline": False, "latency": 0, "downloadThroughput": -1, "uploadThroughput": 300_000}
    session = tab.context.new_cdp_session(tab)
    session.send("Network.enable")
    session.send("Network.emulateNetworkConditions", network)
    files = [{"name": f"part{number}", "mimeType": "", "buffer": bytes(300_000)} for number in range(15)]
    tab.locator("input[type=file]").set_input_files(files)
    expect(tab.locator(".upload")).to_contain_text(re.compile("Uploading: [1-9]"))


def check_each_file_is_stored_or_listed(tab, folder):
    listed = tab.get_by_label("Failed uploads").locator("b")
    expect(listed.first).to_be_visible()
    stored = call(tab, "query", "files/list", path=f"/{folder}", consistency="linearizable")["items"]
    paths = {*listed.all_text_contents(), *(f"/{folder}/{each['name']}" for each in stored)}
    assert len(paths) == 15


def test_failed_uploads_survive_a_failover_and_a_reload_until_sign_out(tab, home, tmp_path):
    printed("raftos fs mkdir /moved", home)
    start_slow_upload(tab, "moved")
    origin = tab.evaluate("location.origin")
    with killed(home, 1):
        tab.wait_for_url(lambda url: not url.startswith(origin), timeout=40_000)
        check_each_file_is_stored_or_listed(tab, "moved")
    assert "part" not in tab.url
    tab.reload()
    check_each_file_is_stored_or_listed(tab, "moved")
    check_layouts(tab, tmp_path / "upload")
    press(tab, "Sign out")
    tab.get_by_role("heading", name="Sign in").wait_for()
    assert "part" not in tab.evaluate("JSON.stringify([{...sessionStorage}, {...localStorage}])")


def test_stopped_service_may_still_run_on_a_dead_node(tab, home, tmp_path):
    printed("raftos service run web --cpu 0.1 --node n3 --drain 0 --min-healthy 0 --wait -- sleep 120", home)
    visit(tab, "services/web")
    with killed(home, 3):
        press(tab, "Stop")
        expect(tab.locator(".pane")).to_contain_text(re.compile("n3 is down.*may still run"), timeout=40_000)
        expect(tab.locator(".list")).to_contain_text("may still run")
        expect(tab.locator(".pane")).not_to_contain_text("has ended")
        assert "may still run" in printed("raftos service ls 2>&1", home)
        check_layouts(tab, tmp_path / "service")


def test_restarted_member_went_down_once(tab, home):
    def count():
        events = printed("raftos events --since 0 --topic members.marked -o jsonl", home)
        return events.count('"down"')

    before = count()
    for outages in range(1, RESTARTS + 1):
        with killed(home, 2):
            wait_until("the member is down", lambda wanted=before + outages: count() >= wanted, 60)
    printed("raftos task submit --node n2 --wait -- true && raftos chat create afterwards", home)
    visit(tab, "events")
    expect(tab.locator(".feed")).to_contain_text("afterwards")
    assert tab.locator(".feed li", has_text="n2 went down").count() == RESTARTS


def test_signing_out_without_a_quorum_says_that_the_login_remains(tab, home):
    with killed(home, 2, 3):
        tab.get_by_role("heading", name="Read-only: no quorum").wait_for()
        press(tab, "Sign out")
        expect(tab.get_by_role("alert")).to_contain_text("could not be ended")


def test_second_token_opens_the_stale_view(tab, home):
    token = new_token(home, "--role viewer --name second")
    with killed(home, 2, 3):
        tab.get_by_role("heading", name="Read-only: no quorum").wait_for()
        press(tab, "Sign out")
        sign_in(tab, token)
        expect(tab.get_by_title("second, viewer")).to_be_visible()
        expect(tab.get_by_role("heading", name="Read-only: no quorum")).to_be_visible()


def test_timelines_and_elections_are_current_after_an_outage(tab, home):
    address = tab.url
    tab.goto("about:blank")
    # The survivor misses an election, so it cannot win the next one and pass on its history.
    printed("raftos leader transfer n2 && raftos dev pause 1", home)
    printed("raftos dev kill 2 && raftos dev restart 2 && raftos kv put missed 1 --endpoint n3", home)
    with killed(home, 2, 3):
        printed("raftos dev resume 1", home)
        time.sleep(OUTAGE_S)
    printed("raftos leader transfer n2", home)
    tab.goto(address)
    expect(tab.locator(".feed li", has_text="became the leader").first).to_contain_text("n2")
    printed("raftos leader transfer n3", home)
    changed_s = time.time()
    election = tab.locator(".feed li", has_text="became the leader").first
    expect(election).to_contain_text("n3")
    shown = election.locator("time").get_attribute("title")
    assert time.mktime(time.strptime(shown, "%Y-%m-%d %H:%M:%S")) == pytest.approx(changed_s, abs=15)


def test_dead_agent_needs_attention(tab, home):
    printed("raftos dev add --agent", home)
    nodes = json.loads(printed("raftos dev status -o json", home))["nodes"]
    printed(f"raftos dev kill {len(nodes)}", home)
    expect(tab.get_by_label("Needs attention")).to_contain_text(
        f"Agent {nodes[-1]['name']} is", timeout=40_000
    )
