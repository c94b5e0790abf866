"""A headless browser for tests and screenshots of the pages that a member serves.

Playwright drives the installed chromium, so nothing is downloaded. Background networking is disabled, so
every request comes from the page.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

    from playwright.sync_api import Locator, Page

NEEDED = "chromium is not installed; on Debian: apt-get install chromium"

_FLAGS = (
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
)
TIMEOUT_MS = 20_000


def executable() -> str | None:
    """Return the path of chromium, or None if it is not installed."""
    return shutil.which("chromium") or shutil.which("chromium-browser")


@contextmanager
def page(*, width: int = 1280, height: int = 900) -> Iterator[Page]:
    """Yield a blank page in a new browser. Raises FileNotFoundError without chromium."""
    from playwright.sync_api import sync_playwright

    path = executable()
    if path is None:
        raise FileNotFoundError(NEEDED)
    with sync_playwright() as driver, driver.chromium.launch(executable_path=path, args=_FLAGS) as browser:
        opened = browser.new_context(viewport={"width": width, "height": height}).new_page()
        opened.set_default_timeout(TIMEOUT_MS)
        yield opened


def drop(dashboard: Page, paths: Iterable[Path], at: Mapping[str, float] | None = None) -> None:
    """Drop local files and folders as a file manager does: on a folder's listing, or at a point."""
    box = at or dashboard.get_by_label("Part of the name").bounding_box()
    assert box is not None
    data = {"items": [], "files": [str(path) for path in paths], "dragOperationsMask": 1}
    session = dashboard.context.new_cdp_session(dashboard)
    for step in ("dragEnter", "dragOver", "drop"):
        session.send(
            "Input.dispatchDragEvent", {"type": step, "x": box["x"] + 5, "y": box["y"] + 5, "data": data}
        )


def authorize(docs: Page, secret: str) -> None:
    """Enter the bearer token in the Authorize dialog of `/docs`."""
    docs.click("button.authorize")
    docs.fill(".auth-container input", secret)
    docs.click(".auth-container button.authorize")
    docs.click(".auth-container button.btn-done")


def try_out(docs: Page, tag: str, name: str) -> Locator:
    """Open an operation on `/docs`, send its example request, and wait for the response."""
    operation = docs.locator(f"#operations-{tag}-{name}")
    operation.locator(".opblock-summary-control").click()
    operation.locator("button.try-out__btn").click()
    operation.locator("button.execute").click()
    operation.locator(".live-responses-table .response").wait_for()
    return operation
