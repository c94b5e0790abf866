"""A local cluster and a browser, for the pages that members serve. Needs chromium, which CI installs."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tools import browser, console


@pytest.fixture(scope="module")
def home() -> Iterator[Path]:
    """A cluster of three members, in a RAFTOS_HOME of its own."""
    if browser.executable() is None and "CI" not in os.environ:
        pytest.skip(browser.NEEDED)
    with console.temporary_home() as folder:
        printed("raftos dev start --detach", folder)
        yield folder


def printed(command: str, home: Path) -> str:
    """The output of a command that has to succeed."""
    code, output = console.run(command, home)
    assert code == 0, output
    return output.strip()
