"""Regenerates the documentation's screenshots from a real cluster: `python -m tools.screenshots`.

Needs chromium. Secrets on a page are masked before its screenshot is taken.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING

from tools import browser, console
from tools.markdown import ROOT

if TYPE_CHECKING:
    from playwright.sync_api import Page

FOLDER = ROOT / "docs" / "images"
MAX_BYTES = 200_000

_OVERWRITE = """secret => {
    const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    while (texts.nextNode()) {
        texts.currentNode.data = texts.currentNode.data.replaceAll(secret, "SECRET");
    }
}"""


def run_checked(command: str, home: Path) -> str:
    """Run a shell command and return its output. Exit if it fails."""
    code, output = console.run(command, home)
    if code:
        sys.exit(f"$ {command}\nended with {code}\n{output}")
    return output.strip()


def take_api_docs(page: Page, endpoint: str, secret: str, target: Path) -> None:
    """Take a screenshot of `/docs` after trying out `kv.put`."""
    page.goto(f"{endpoint}/docs")
    browser.authorize(page, secret)
    operation = browser.try_out(page, "kv", "kv_put")
    page.fill(".operation-filter-input", "kv")
    page.locator(".opblock-tag-section").nth(1).wait_for(state="detached")
    page.evaluate(_OVERWRITE, secret)
    page.evaluate("document.activeElement.blur(), scrollTo(0, 0)")
    response_box = operation.locator(".live-responses-table").bounding_box()
    assert response_box is not None
    height = response_box["y"] + response_box["height"] + 20
    page.screenshot(path=target, full_page=True, clip={"x": 0, "y": 0, "width": 1280, "height": height})


def generate_activity(home: Path) -> None:
    """Generate activity for the dashboard: writes, tasks and a member outage."""
    run_checked("raftos chat create general", home)
    run_checked("raftos chat send general 'the new model is trained'", home)
    run_checked("raftos task submit --count 12 -- sh -c 'sleep $((RAFTOS_TASK_INDEX % 5 + 2))'", home)
    time.sleep(20)
    run_checked("raftos dev kill 3", home)
    run_checked("raftos kv put config/colour blue", home)
    time.sleep(12)
    run_checked("raftos dev restart 3", home)
    run_checked("raftos task submit --name evaluate -- sh -c 'echo no test data >&2; exit 1'", home)
    script = r'for n in $(seq 9); do printf "epoch $n \033[32mok\033[0m\n"; sleep 4; done'
    run_checked(f"raftos task submit --name train --memory 512M -- sh -c '{script}'", home)
    time.sleep(15)


def take_dashboard(page: Page, home: Path) -> None:
    """Take screenshots of the dashboard's overview and of a task with its output."""
    page.goto(run_checked("raftos dashboard --print", home))
    page.get_by_role("heading", name="Activity").wait_for()
    time.sleep(3)
    page.set_viewport_size({"width": 1280, "height": 860})
    page.screenshot(path=FOLDER / "dashboard.png")
    page.get_by_role("link", name="Tasks", exact=True).click()
    page.locator(".list td a").first.click()
    page.get_by_text("epoch 3").wait_for()
    page.screenshot(path=FOLDER / "dashboard-task.png")


def main() -> None:
    FOLDER.mkdir(exist_ok=True)
    with console.temporary_home() as home, browser.page() as page:
        run_checked("raftos dev start --detach", home)
        member = json.loads(run_checked("raftos dev status -o json", home))["nodes"][0]
        take_api_docs(
            page, member["endpoint"], run_checked("raftos token show", home), FOLDER / "api-docs.png"
        )
        generate_activity(home)
        take_dashboard(page, home)
    for picture in FOLDER.glob("*.png"):
        size_bytes = picture.stat().st_size
        if size_bytes > MAX_BYTES:
            sys.exit(f"{picture} has {size_bytes} bytes, more than {MAX_BYTES}")
        print(f"wrote {picture.relative_to(ROOT)}, {size_bytes} bytes", file=sys.stderr)


if __name__ == "__main__":
    main()
