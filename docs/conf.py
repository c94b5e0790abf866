"""Sphinx configuration: `tox -e site` builds the manual into `site/`.

The source directory is the repository root, so relative links also work in an editor and on a code host.
Broken links and pages missing from `NAVIGATION`, the sidebar, fail the build.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]


NAVIGATION = {
    "Getting started": ["docs/tutorial", "docs/concepts"],
    "Guides": sorted(f"docs/howto/{page.stem}" for page in ROOT.glob("docs/howto/*.md")),
    "Operations": [
        "docs/troubleshooting",
        *sorted(f"docs/operations/{page.stem}" for page in ROOT.glob("docs/operations/*.md")),
    ],
    "Reference": [
        "docs/cli",
        "docs/sdk",
        "docs/api",
        "docs/configuration",
        *sorted(f"docs/reference/{page.stem}" for page in ROOT.glob("docs/reference/*.md")),
        "docs/scheduler",
        "docs/limits",
        "docs/guarantees",
        "docs/security",
        "SECURITY",
        "docs/performance",
        "docs/compatibility",
    ],
    "Releases": ["CHANGELOG"],
    "For contributors": [
        "CONTRIBUTING",
        "docs/architecture",
        "docs/decisions/README",
        "docs/testing",
        "bench/README",
    ],
}

project = "raftos"
copyright = "the authors of raftos"  # noqa: A001 - Sphinx requires this name
root_doc = "docs/README"
source_suffix = {".md": "markdown"}
include_patterns = ["CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "bench/*.md", "docs/**.md"]
exclude_patterns = [".*", "build", "dist", "site"]

extensions = ["myst_parser"]
myst_heading_anchors = 4
highlight_language = "text"

html_theme = "furo"
html_title = "raftos"
html_copy_source = False
html_show_sphinx = False
html_static_path: list[str] = []


def add_navigation(_app: Any, name: str, source: list[str]) -> None:
    """Append hidden toctrees to the main index and the index of decisions."""
    if name == root_doc:
        source[0] += "".join(_toctree(pages, caption) for caption, pages in NAVIGATION.items())
    elif name == "docs/decisions/README":
        stems = {page.stem for page in (ROOT / "docs" / "decisions").glob("*.md")} - {"README"}
        source[0] += _toctree([f"docs/decisions/{stem}" for stem in sorted(stems)])


def _toctree(pages: list[str], caption: str = "") -> str:
    options = ":hidden:\n" + (f":caption: {caption}\n" if caption else "")
    lines = "\n".join(f"/{page}" for page in pages)
    return f"\n\n```{{toctree}}\n{options}\n{lines}\n```\n"


def add_redirect(app: Any, error: Exception | None) -> None:
    """Write an index.html that redirects to the first page."""
    if error is None:
        target = f"{root_doc}.html"
        page = f'<!doctype html><meta charset="utf-8"><meta http-equiv="refresh" content="0; url={target}">'
        html = f'{page}<title>raftos</title><a href="{target}">raftos</a>\n'
        (Path(app.outdir) / "index.html").write_text(html, encoding="utf-8")


def setup(app: Any) -> None:
    app.connect("source-read", add_navigation)
    app.connect("build-finished", add_redirect)
