"""The HTTP routes for announcing and listing beacons."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from raftos.gateways.etcd.endpoints import TOPIC
from tests.unit.api.harness import Api, run

ADA = {"topic": "chat/general", "name": "ada", "state": "typing", "ttl_ms": 5_000}


def test_announced_beacons_are_listed_by_topic(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        announced = await api.post("/v1/beacons", ADA)
        assert announced.status == 200
        assert announced.json == {"topic": "chat/general", "name": "ada"}
        await api.post("/v1/beacons", {**ADA, "name": "Ümit", "state": ""})
        await api.post("/v1/beacons", {**ADA, "topic": "elsewhere"})
        items = (await api.get("/v1/beacons?topic=chat/general")).json["items"]
        assert [item["name"] for item in items] == ["ada", "Ümit"]
        assert 0 <= items[0].pop("age_ms") < 5_000
        assert items[0] == {**ADA, "member": "n1"}
        assert (await api.get("/v1/beacons?topic=nothing")).json == {"items": []}

    run(tmp_path, scenario)


def test_clients_cannot_announce_on_member_topics(tmp_path: Path) -> None:
    """Clients of the etcd API discover members through these topics, and send their tokens there."""

    async def scenario(api: Api) -> None:
        forged = {**ADA, "topic": TOPIC, "state": "http://evil.example"}
        assert (await api.post("/v1/beacons", forged)).status == 400
        assert not api.member.beacons.listed(TOPIC)

    run(tmp_path, scenario)


def test_beacons_need_no_leader(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        api.cluster.cut("id-n1")
        assert (await api.post("/v1/beacons", ADA)).status == 200
        assert len((await api.get("/v1/beacons?topic=chat/general")).json["items"]) == 1

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_beacons_replicate_to_all_members(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        await api.post("/v1/beacons", ADA)
        await api.member.beacons.beat()
        for name in ("n2", "n3"):
            [listed] = api.members[name].beacons.listed("chat/general")
            assert listed.name == "ada"
            assert listed.state == "typing"
            assert listed.member == "id-n1"
        assert b"raftos_beacons 1.0" in (await api.get("/metrics")).body

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


WRONG: list[tuple[dict[str, Any], int, str]] = [
    ({"topic": ""}, 400, "topic"),
    ({"name": "a\nb"}, 400, "name"),
    ({"state": "\x07"}, 400, "state"),
    ({"topic": "t" * 257}, 413, "topic"),
    ({"name": "ü" * 129}, 413, "name"),
    ({"state": "s" * 257}, 413, "state"),
    ({"ttl_ms": 0}, 400, "ttl_ms"),
    ({"ttl_ms": 60_001}, 400, "60000"),
    ({"ttl_ms": 1.5}, 400, "ttl_ms"),
    ({"ttl_ms": None}, 400, "ttl_ms"),
    ({"member": "n2"}, 400, "member"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("change", "status", "word"), WRONG)
def test_invalid_announcement_is_rejected(
    tmp_path: Path, change: dict[str, Any], status: int, word: str
) -> None:

    async def scenario(api: Api) -> None:
        refused = await api.post("/v1/beacons", {**ADA, **change})
        assert refused.status == status
        assert refused.code == ("invalid" if status == 400 else "too_large")
        assert word in refused.message

    run(tmp_path, scenario)


@pytest.mark.parametrize(
    ("target", "status"),
    [
        ("/v1/beacons", 400),
        ("/v1/beacons?topic=", 400),
        ("/v1/beacons?topic=%0a", 400),
        ("/v1/beacons?topic=a&name=b", 400),
        (f"/v1/beacons?topic={'t' * 257}", 413),
    ],
)
def test_listing_requires_a_valid_topic(tmp_path: Path, target: str, status: int) -> None:

    async def scenario(api: Api) -> None:
        assert (await api.get(target)).status == status

    run(tmp_path, scenario)


def test_too_many_names_in_a_topic_are_rejected(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        for number in range(1_000):
            api.member.beacons.announce("chat/general", f"n{number}", "", 60_000)
        refused = await api.post("/v1/beacons", ADA)
        assert refused.status == 429
        assert refused.code == "limit_reached"
        assert len((await api.get("/v1/beacons?topic=chat/general")).json["items"]) == 1_000

    run(tmp_path, scenario)
