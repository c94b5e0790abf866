"""Updates the vendored Swagger UI in raftos/api/web: `python -m tools.swagger_ui VERSION`. Needs npm.

Files are compressed without a timestamp, so a version always gives the same bytes.
`tests/unit/api/test_docs_page.py` checks them against the checksums that this tool writes.
"""

from __future__ import annotations

import gzip
import sys

from tools import npm
from tools.markdown import ROOT

FOLDER = ROOT / "raftos" / "api" / "web"
KEPT = ("swagger-ui.css", "swagger-ui-bundle.js")
LICENCES = ("LICENSE", "NOTICE", "swagger-ui-bundle.js.LICENSE.txt")
LICENCE = "swagger-ui.LICENSE.txt"


def readme(version: str, files: dict[str, bytes]) -> str:
    return f"""\
# Files of the page `/docs`

`docs.html`, `docs.js`, `docs.css` and `icon.svg` are raftos' own. The others are
[Swagger UI](https://swagger.io/tools/swagger-ui/) {version}, taken unchanged from the npm package
`swagger-ui-dist` and compressed; its licence and those of what it contains are in `{LICENCE}`. Do not edit
them: `python -m tools.swagger_ui VERSION` renews them and this page. The dashboard is in `page/`.

| file, not compressed | SHA-256 |
|---|---|
{npm.checksums(files)}
"""


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit("usage: python -m tools.swagger_ui VERSION")
    version = sys.argv[1]
    with npm.package("swagger-ui-dist", version) as package:
        files = {name: npm.content(package, name) for name in KEPT}
        licences = [npm.content(package, name) for name in LICENCES]
    for name, data in files.items():
        (FOLDER / f"{name}.gz").write_bytes(gzip.compress(data, mtime=0))
    (FOLDER / LICENCE).write_bytes(b"\n\n----\n\n".join(licences))
    (FOLDER / "README.md").write_text(readme(version, files), encoding="utf-8")
    print(f"wrote Swagger UI {version} to {FOLDER.relative_to(ROOT)}", file=sys.stderr)


if __name__ == "__main__":
    main()
