"""A node is drained with a deadline, killed and rejoined. It gets no task, and every view says why."""

import json

import pytest
from playwright.sync_api import expect

from tests.waiting import wait_until
from tests.web.conftest import printed
from tools import browser

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]
expect.set_options(timeout=browser.TIMEOUT_MS)


def test_drain_stops_tasks_at_its_deadline_and_outlasts_a_rejoin(home):
    def shown(command):
        return json.loads(printed(f"raftos {command} -o json", home))

    def submit(options):
        task = printed(f"raftos task submit --cpu 0.1 {options} -- sleep 600", home)
        wait_until("it runs", lambda: shown(f"task show {task}")["state"] == "running")
        return task

    for name in ("n1", "n3"):
        printed(f"raftos node drain {name}", home)
    movable = submit("")
    once = submit("--losses 0")
    printed("raftos service run web --cpu 0.1 --node n2 --min-healthy 1s --wait -- sleep 600", home)
    printed("raftos node drain n2 --reason '<b>new</b> disk'", home)
    assert "every node that is up is drained" in printed("raftos doctor || true", home)
    printed("raftos node undrain n1", home)
    assert shown(f"task show {movable}")["node"] == "n2"

    printed("raftos node drain n2 --deadline 2s --wait", home)
    wait_until("it has moved", lambda: shown(f"task show {movable}")["state"] == "running")
    assert [each["node"] for each in shown(f"task show {movable}")["attempts"]] == ["n2", "n1"]
    assert shown(f"task show {once}")["cancelled_by"] == "the drain of n2"
    printed("raftos service rm web", home)

    printed("raftos dev kill 2", home)
    printed("until raftos node ls | grep 'n2 .*down'; do sleep 1; done", home)
    printed("raftos dev rejoin 2 --yes", home)
    printed("until raftos status --check; do sleep 1; done", home)
    waiting = printed("raftos task submit --node n2 -- true", home)
    wait_until("it says why", lambda: "not drained" in (shown(f"task show {waiting}")["waits_for"] or ""))
    [drain] = [each["drain"] for each in shown("status")["nodes"] if each["name"] == "n2"]
    assert (drain["by"], drain["reason"]) == ("admin", "<b>new</b> disk")
    for command in ("status", "node ls", "node show n2", "doctor"):
        text = printed(f"raftos {command} 2>&1 || true", home)
        assert "drained by admin" in text
        assert "<b>new</b> disk" in text
    status = shown("status")
    [leader] = [each["endpoint"] for each in status["nodes"] if each["name"] == status["leader"]]
    scrape = f'curl -s -H "Authorization: Bearer $(raftos token show)" {leader}/metrics | grep drain'
    assert 'reason="<b>new</b> disk"' in printed(scrape, home)

    with browser.page() as page:
        page.goto(printed("raftos dashboard --print", home))
        expect(page.get_by_role("heading", name="2 nodes are drained")).to_be_visible()
        problems = page.get_by_label("Needs attention").locator(".alarm")
        expect(problems.filter(has_text="Node n2")).to_contain_text("<b>new</b> disk")
        expect(problems.filter(has_text="not drained")).to_contain_text("Next: undrain a node")
        assert shown(f"task show {waiting}")["state"] == "pending"
        page.evaluate("location.hash = '#/nodes/n2'")
        page.get_by_role("button", name="Undrain").click()
        printed(f"raftos task wait {waiting}", home)
