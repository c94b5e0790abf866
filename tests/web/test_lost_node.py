"""What the dashboard shows after the leader has crashed, and a service has replaced its instance."""

import re

import pytest
from playwright.sync_api import expect

from tests.web.conftest import printed
from tools import browser

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]
expect.set_options(timeout=browser.TIMEOUT_MS)


def test_crashed_leader(home):
    printed("raftos leader transfer n3", home)
    printed("raftos service run web --cpu 0.1 --node n2 --min-healthy 1s --wait -- sleep 300", home)
    printed("raftos service restart web --wait", home)
    printed("raftos service run pinned --cpu 0.1 --node n3 --min-healthy 1s --wait -- sleep 300", home)
    with browser.page() as page:
        page.goto(printed("raftos dashboard --print --endpoint n1", home))
        page.get_by_role("heading", name="Nodes").wait_for()
        printed("raftos dev crash 3", home)
        for topic in ("members.marked", "agents.marked"):
            printed(f"until raftos events --since 0 --topic {topic} | grep down; do sleep 1; done", home)
        printed("raftos kv put afterwards 1", home)
        problems = page.get_by_label("Needs attention").locator(".alarm")
        expect(problems.first).to_contain_text("Member n3 is down")
        expect(problems.filter(has_text="Service pinned")).to_contain_text("Next: repair n3 first")
        for place, heading in (("overview", "Activity"), ("events", "Events")):
            page.evaluate(f"location.hash = '#/{place}'")
            page.get_by_role("heading", name=heading, exact=True).wait_for()
            expect(page.locator(".feed")).to_contain_text("afterwards")
            expect(page.locator(".feed li", has_text="n3 went down")).to_have_count(1)
            expect(page.locator(".feed")).to_contain_text(re.compile("n[12] became the leader"))

        page.evaluate("location.hash = '#/nodes'")
        expect(page.locator("tr", has_text="n2")).to_contain_text("core")
        lost = page.locator("tr", has_text="n3")
        expect(lost.locator(".problem")).to_have_text("down")
        expect(lost).not_to_contain_text("core")

        page.evaluate("location.hash = '#/tasks'")
        expect(page.locator(".list tr", has_text="web")).to_contain_text("service, 1 instance, 1 ended")
