"""The dashboard supports a domain that it has no code for: the example from CONTRIBUTING.md."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.web.conftest import printed
from tools import browser
from tools.markdown import ROOT, blocks

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]


@pytest.fixture(scope="module", autouse=True)
def counting(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A copy of raftos with the example domain added, used by every command in this module."""
    copy = tmp_path_factory.mktemp("checkout")
    shutil.copytree(ROOT / "raftos", copy / "raftos", ignore=shutil.ignore_patterns("__pycache__"))
    domains = copy / "raftos" / "state" / "domains"
    vocabulary, domain, *_ = (block.text for block in blocks(ROOT / "CONTRIBUTING.md", "python"))
    (domains / "counters").mkdir()
    (domains / "counters" / "__init__.py").write_text("from raftos.state.domains.counters.types import *\n")
    (domains / "counters" / "types.py").write_text(vocabulary)
    (domains / "counters" / "domain.py").write_text(domain)
    table = (domains / "table.py").read_text(encoding="utf-8")
    table = table.replace(
        "\nDOMAINS:", "\nfrom raftos.state.domains.counters import domain as counters\n\nDOMAINS:"
    )
    table = re.sub(r"(DOMAINS: .*\n)", r"\1    counters.DOMAIN,\n", table, count=1)
    (domains / "table.py").write_text(table, encoding="utf-8")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(copy))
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
        add.get_by_text("a counter cannot be negative").wait_for()
        get = page.locator("details", has_text="Get a counter's value")
        get.locator("summary").click()
        get.get_by_label("name").fill("visits")
        get.get_by_role("button").click()
        assert "2" in (get.get_by_role("status").text_content() or "")
