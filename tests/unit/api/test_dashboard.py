"""The dashboard's static files, and the load history that it charts."""

from __future__ import annotations

import gzip
import hashlib
import re
from pathlib import Path

import pytest

from raftos.api.routes import dashboard
from raftos.member.health.load_history import LEADS, Row
from raftos.rpc.history import MAX_SAMPLES
from tests.unit.api.harness import Api, run

MAX_BYTES = 160_000


def test_dashboard_is_small_open_and_self_contained(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        size_bytes = 0
        for path in dashboard.FILES:
            found = await api.get(path, authorization=None, **{"accept-encoding": "gzip"})
            assert found.status == 200
            policy = found.headers["content-security-policy"]
            assert "default-src 'none'; script-src 'self'; style-src 'self'" in policy
            assert "unsafe" not in policy
            text = gzip.decompress(found.body).decode()
            assert not re.findall(r'(?:src|href|from|import)[ =(]*"(?:https?:)?//', text), path
            size_bytes += len(found.body)
        assert size_bytes < MAX_BYTES

    run(tmp_path, scenario)


def test_posted_drafts_are_returned_only_as_an_attribute(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        headers = {"authorization": None, "origin": "null", "content-type": "text/plain"}
        page = await api.request("POST", "/", b"kept=%7B%22a%22%7D\r\n", headers)
        assert b'<meta name="kept" content="%7B%22a%22%7D"></head>' in page.body
        assert "script-src 'self'" in page.headers["content-security-policy"]
        assert page.headers["cache-control"] == "no-store"
        for body in (b'kept="><b>\r\n', b"kept=a&amp;\r\n", b""):
            assert (await api.request("POST", "/", body, headers)).status == 400
        assert (await api.request("POST", "/", b"kept=a\r\n", headers | {"host": "other"})).status == 403
        assert (await api.request("POST", "/v1/login", b"{}", headers)).status == 403

    run(tmp_path, scenario)


def test_all_module_imports_exist() -> None:
    """There is no build step that would catch a wrong path."""
    for file in dashboard.PAGE.rglob("*.js"):
        for name in re.findall(r'(?:from|import) ?"(\.[^"]+)"', file.read_text(encoding="utf-8")):
            assert (file.parent / name).is_file(), f"{file.name} imports {name}"


def test_all_requested_routes_exist(tmp_path: Path) -> None:
    """A page shows the 404 of a wrong route as a missing object, or not at all."""
    call = re.compile(r'\b(?:useAnswer|query|command)\(\s*"([a-z_/]+)"')
    sources = [file.read_text(encoding="utf-8") for file in dashboard.PAGE.rglob("*.js")]
    requested = {f"/v1/{name}" for source in sources for name in call.findall(source)}
    assert "/v1/access/teams" in requested

    async def scenario(api: Api) -> None:
        assert requested - set(api.app.routes) == set()

    run(tmp_path, scenario)


def test_index_preloads_every_module() -> None:
    """Otherwise a browser would discover the imports one round trip at a time."""
    text = (dashboard.PAGE / "index.html").read_text(encoding="utf-8")
    named = re.findall(r'(?:src|modulepreload" href)="/page/(.*\.js)"', text)
    assert sorted(named) == sorted(
        file.relative_to(dashboard.PAGE).as_posix() for file in dashboard.PAGE.rglob("*.js")
    )


def test_vendored_libraries_match_their_checksums() -> None:
    """`python -m tools.page_libraries` writes the files and the checksums in vendor/README.md."""
    folder = dashboard.PAGE / "vendor"
    rows = re.findall(r"\| `(.*)` \| `([0-9a-f]{64})` \|", (folder / "README.md").read_text(encoding="utf-8"))
    assert {name for name, _ in rows} == {file.name for file in folder.glob("*.js")}
    for name, checksum in rows:
        assert hashlib.sha256((folder / name).read_bytes()).hexdigest() == checksum


def test_single_member_records_its_load_history(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        past = api.member.load_history
        await past.note()
        await past.note()
        known = (await api.get("/v1/history")).json
        [lane] = known["nodes"].values()
        assert lane["role"] == [LEADS, LEADS]
        assert known["times"][0] < known["times"][1]
        later = (await api.get(f"/v1/history?since_ms={known['times'][1]}")).json
        assert later["times"] == []
        assert later["nodes"] == {}

    run(tmp_path, scenario)


@pytest.mark.parametrize("nodes", [3, 100, 1_000])
def test_history_is_downsampled_for_many_nodes(tmp_path: Path, nodes: int) -> None:
    """The newest sample is always included."""

    async def scenario(api: Api) -> None:
        past = api.member.load_history
        sample: dict[str, tuple[int, ...]] = {
            f"n{number}": (1, 50, 30, 12_000, 9_000, 2) for number in range(nodes)
        }
        past._rows.extend(Row(at_ms, at_ms, sample) for at_ms in range(1, 900_000, 2_000))
        known = (await api.get("/v1/history")).json
        assert len(known["times"]) * nodes <= MAX_SAMPLES + nodes
        assert known["times"][-1] == past._rows[-1].at_ms

    run(tmp_path, scenario)
