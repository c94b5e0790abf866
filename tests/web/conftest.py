"""Fixtures for browser tests against a local cluster. Needs chromium, which CI installs."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tools import browser, console


@pytest.fixture(scope="module")
def home() -> Iterator[Path]:
    """A temporary RAFTOS_HOME with a running cluster of three members."""
    if browser.executable() is None and "CI" not in os.environ:
        pytest.skip(browser.NEEDED)
    with console.temporary_home() as folder:
        printed("raftos dev start --detach", folder)
        yield folder


def printed(command: str, home: Path) -> str:
    """Run a shell command that must succeed, and return its output."""
    code, output = console.run(command, home)
    assert code == 0, output
    return output.strip()
