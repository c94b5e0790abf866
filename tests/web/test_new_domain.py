"""The dashboard supports a domain that it has no code for: the example from CONTRIBUTING.md."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.example_domain import with_example_domain
from tests.web.conftest import printed
from tools import browser

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]


@pytest.fixture(scope="module", autouse=True)
def counting(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A copy of raftos with the example domain added, used by every command in this module."""
    copy = with_example_domain(tmp_path_factory.mktemp("checkout"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", f"{copy}:{copy}/cli")
        yield copy


def test_new_domain_gets_a_generated_page(counting: Path, home: Path) -> None:
    """The domain is listed, and its command, its error message and its query all work."""
    with browser.page() as page:
        page.goto(printed("raftos dashboard --print", home))
        page.on("dialog", lambda dialog: dialog.accept())
        page.get_by_role("link", name="More").click()
        page.get_by_role("link", name="counters").click()
        page.get_by_role("heading", name="counters").wait_for()
        add = page.locator("details", has_text="Add an amount to a counter")
        add.locator("summary").click()
        add.get_by_label("name").fill("visits")
        add.get_by_label("amount").fill("2")
        add.get_by_role("button").click()
        add.get_by_role("status").wait_for()
        add.get_by_label("amount").fill("-3")
        add.get_by_role("button").click()
        add.get_by_text("a counter is from 0 to").wait_for()
        get = page.locator("details", has_text="Get a counter's value")
        get.locator("summary").click()
        get.get_by_label("name").fill("visits")
        get.get_by_role("button").click()
        assert "2" in (get.get_by_role("status").text_content() or "")
