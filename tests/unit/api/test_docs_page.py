"""Swagger UI at `/docs`: a fixed set of local files, strict headers, and little memory use."""

from __future__ import annotations

import gc
import gzip
import hashlib
import re
import tracemalloc
from pathlib import Path

import pytest

from raftos.api.routes import swagger
from tests.unit.api.harness import Api, run

LARGE = "/docs/swagger-ui-bundle.js"


@pytest.mark.slow
@pytest.mark.parametrize("path", swagger.FILES)
def test_docs_files_are_open_and_have_a_strict_policy(tmp_path: Path, path: str) -> None:

    async def scenario(api: Api) -> None:
        response = await api.get(path, authorization=None)
        assert response.status == 200
        assert response.body
        assert response.headers["content-type"] == swagger.FILES[path][1]
        policy = response.headers["content-security-policy"]
        assert "default-src 'none'" in policy
        assert "unsafe" not in policy
        assert "http" not in policy
        assert response.headers["x-content-type-options"] == "nosniff"

    run(tmp_path, scenario)


def test_page_references_only_served_files() -> None:
    page = (swagger.FOLDER / "docs.html").read_text(encoding="utf-8")
    wanted = set(re.findall(r'(?:src|href)="([^"]+)"', page))
    assert wanted == {*swagger.FILES, "/openapi.json"} - {"/docs"}


@pytest.mark.slow
@pytest.mark.parametrize("path", [LARGE, "/openapi.json"])
def test_gzipped_and_plain_responses_have_the_same_content(tmp_path: Path, path: str) -> None:

    async def scenario(api: Api) -> None:
        packed = await api.get(path, **{"accept-encoding": "gzip, br"})
        plain = await api.get(path)
        assert packed.headers["content-encoding"] == "gzip"
        assert packed.headers["vary"] == "Accept-Encoding"
        assert "content-encoding" not in plain.headers
        assert gzip.decompress(packed.body) == plain.body
        assert len(packed.body) < len(plain.body) / 3

    run(tmp_path, scenario)


def test_foreign_host_or_origin_is_denied(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        for path in ("/docs", "/openapi.json"):
            assert (await api.get(path, host="evil.example")).code == "denied"
            assert (await api.get(path, origin="http://evil.example")).code == "denied"

    run(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    "path",
    [
        "/docs/",
        "/docs/README.md",
        "/docs/../docs.html",
        "/docs/%2e%2e/ui.py",
        "/docs/..%2fui.py",
        "/docs//etc/passwd",
        "/docs/swagger-ui.css.gz",
    ],
)
def test_unlisted_paths_are_not_found(tmp_path: Path, path: str) -> None:

    async def scenario(api: Api) -> None:
        assert (await api.get(path)).code == "not_found"

    run(tmp_path, scenario)


@pytest.mark.slow
def test_files_are_not_cached_in_memory(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        await api.get("/livez")
        tracemalloc.start()
        for path in (*swagger.FILES, "/openapi.json"):
            await api.get(path, **{"accept-encoding": "gzip"})
        await api.get("/livez")
        gc.collect()
        kept, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert peak > 400 * 1024
        compressed = await api.get("/openapi.json", **{"accept-encoding": "gzip"})
        assert kept - len(compressed.body) < 250 * 1024, "only the compressed description is cached"

    run(tmp_path, scenario)


def test_swagger_ui_files_match_their_checksums() -> None:
    """`python -m tools.swagger_ui` writes the files and the checksums in web/README.md."""
    rows = re.findall(
        r"\| `(.*)` \| `([0-9a-f]{64})` \|", (swagger.FOLDER / "README.md").read_text(encoding="utf-8")
    )
    assert len(rows) == 2
    for name, checksum in rows:
        data = gzip.decompress((swagger.FOLDER / f"{name}.gz").read_bytes())
        assert hashlib.sha256(data).hexdigest() == checksum
