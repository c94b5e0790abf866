"""The map of features in `features.toml`. `python -m tests.features` updates its table in the manual."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs/testing.md"


@dataclass(frozen=True)
class Feature:
    """A pattern names files or directories, with `*` and `{a,b}` as in a shell. `.py` may be left out."""

    about: str
    source: Sequence[str]
    """Patterns, the main one first. A file belongs to the feature with the deepest match."""
    tests: Sequence[str]
    """Patterns for its tests in `tox`. Features may share tests."""
    parts: Sequence[str]
    """The parts of `nightly.toml` that a change to its source selects."""
    core: bool = False


FEATURES = {
    name: Feature(**keys) for name, keys in tomllib.loads((ROOT / "tests/features.toml").read_text()).items()
}


@cache
def _compile(pattern: str) -> re.Pattern[str]:
    syntax = str.maketrans({"{": "(?:", ",": "|", "}": ")", "*": "[^/]*", ".": r"\."})
    return re.compile(rf"{pattern.translate(syntax)}(?=/|\.py$|$)")


def matches(pattern: str, path: str) -> re.Match[str] | None:
    return _compile(pattern).match(path)


@cache
def feature_of(path: str) -> str | None:
    """Return the feature of a path relative to the repository, or None if it is not source."""
    found = [
        (match.end(), name)
        for name, feature in FEATURES.items()
        for pattern in feature.source
        if (match := matches(pattern, path))
    ]
    return max(found)[1] if found else None


@cache
def files_in(folder: str) -> list[str]:
    files = (file for file in (ROOT / folder).rglob("*") if file.suffix != ".pyc" and file.is_file())
    return sorted(str(file.relative_to(ROOT)) for file in files)


def source_files() -> list[str]:
    return [file for folder in ("raftos", "cli/raftos_cli", "deploy") for file in files_in(folder)]


def updated_page() -> str:
    lines = ["<!-- features -->"]
    for title, core in (("core", True), ("add-on", False)):
        lines += ["", f"| {title} | what it is | main source | nightly parts |", "|---|---|---|---|"]
        lines += [
            f"| {name} | {feature.about} | `{feature.source[0]}` | {', '.join(feature.parts)} |"
            for name, feature in FEATURES.items()
            if feature.core == core
        ]
    return re.sub(r"(?s)<!-- features -->.*(?=<!-- end of)", "\n".join(lines) + "\n\n", PAGE.read_text())


if __name__ == "__main__":
    PAGE.write_text(updated_page())
