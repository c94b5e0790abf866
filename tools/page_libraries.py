"""Updates the dashboard's vendored libraries: `python -m tools.page_libraries`. Needs npm.

The ES modules are copied as published, with two changes. Imports by package name become relative, because an
import map is an inline script, which the page's content security policy forbids. Source map comments are
removed. `tests/unit/api/test_dashboard.py` checks the files against the checksums that this tool writes.
"""

from __future__ import annotations

import re
import sys
from typing import NamedTuple

from tools import npm
from tools.markdown import ROOT

FOLDER = ROOT / "raftos" / "api" / "web" / "page" / "vendor"
LICENCE = "LICENSES.txt"


class Module(NamedTuple):
    """A module at `path` in an npm package, vendored under the name `file`."""

    package: str
    version: str
    path: str
    file: str


MODULES = (
    Module("preact", "11.3.0", "dist/preact.mjs", "preact.js"),
    Module("preact", "11.3.0", "hooks/dist/hooks.mjs", "hooks.js"),
    Module("@preact/signals", "2.11.4", "dist/signals.module.js", "signals.js"),
    Module("@preact/signals-core", "1.14.5", "dist/signals-core.module.js", "signals-core.js"),
    Module("htm", "3.1.1", "dist/htm.module.js", "htm.js"),
)
_NAMES = {"preact": "preact.js", "preact/hooks": "hooks.js", "@preact/signals-core": "signals-core.js"}
_IMPORT = re.compile(r'(from|import)"([^".][^"]*)"')
_MAP = re.compile(r"\n//# sourceMappingURL=\S+\s*$")


def rewrite_module(source: str) -> str:
    """Make a module's imports relative and drop its source map. Raises KeyError for an unvendored package."""
    return _IMPORT.sub(lambda found: f'{found[1]}"./{_NAMES[found[2]]}"', _MAP.sub("\n", source))


def readme(files: dict[str, bytes]) -> str:
    names = "\n".join(f"- `{each.file}`: {each.package} {each.version}, `{each.path}`" for each in MODULES)
    return f"""\
# Libraries of the dashboard

{names}

Their licences are in `{LICENCE}`. Do not edit them: `python -m tools.page_libraries` renews them
and this page.

| file | SHA-256 |
|---|---|
{npm.checksums(files)}
"""


def main() -> None:
    files: dict[str, bytes] = {}
    licences: dict[str, bytes] = {}
    for module in MODULES:
        with npm.package(module.package, module.version) as package:
            source = npm.content(package, module.path).decode()
            licences[module.package] = npm.content(package, "LICENSE")
        files[module.file] = rewrite_module(source).encode()
    FOLDER.mkdir(exist_ok=True)
    for name, data in files.items():
        (FOLDER / name).write_bytes(data)
    texts = [f"{name}\n\n".encode() + text for name, text in licences.items()]
    (FOLDER / LICENCE).write_bytes(b"\n\n----\n\n".join(texts))
    (FOLDER / "README.md").write_text(readme(files), encoding="utf-8")
    print(f"wrote {len(files)} modules to {FOLDER.relative_to(ROOT)}", file=sys.stderr)


if __name__ == "__main__":
    main()
