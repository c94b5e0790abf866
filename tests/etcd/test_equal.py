"""Differential tests: raftos and etcd give the same responses to fixed and to random requests.

Needs Debian's etcd-server, which CI installs. Set `RAFTOS_ETCD_SEED` to repeat a run.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest

from tests.cluster.harness.daemons import Cluster, running_cluster
from tests.etcd.sides import Side, debians_etcd, text
from tests.ports import free_port

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

REQUESTS = 2_000
LEASE = 7_000_000_000

Request = tuple[str, dict[str, Any]]


@pytest.fixture(scope="module", params=["json", "grpc"])
def codec(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def cluster(codec: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running_cluster(tmp_path_factory.mktemp(codec), 3) as made:
        made.dev.record.etcd = True
        made.dev.assign_ports(None)
        made.start()
        made.settle()
        yield made


@pytest.fixture
def sides(codec: str, cluster: Cluster, tmp_path: Path) -> Iterator[tuple[Side, Side]]:
    """Clients of a fresh etcd server and of a raftos follower."""
    side = Side
    if codec == "grpc":
        from tests.etcd.grpc_side import GrpcSide as side  # noqa: N813
    if shutil.which("etcd") is None and "CI" not in os.environ:
        pytest.skip("etcd is not installed; on Debian: apt-get install etcd-server")
    port, peer_port = free_port(), free_port()
    with debians_etcd(tmp_path / "etcd", port, peer_port):
        follower = cluster.followers()[0]
        with (
            closing(side(port)) as peer,
            closing(side(follower.etcd_port, cluster.dev.context().token)) as ours,
        ):
            yield peer, ours


def key(name: str) -> str:
    return text(f"{PREFIX}/{name}")


PREFIX = f"chosen-{time.time_ns()}"
EVERYTHING = {"key": text(f"{PREFIX}/"), "range_end": text(f"{PREFIX}0")}


def put(name: str, value: str, **more: Any) -> dict[str, Any]:
    return {"request_put": {"key": key(name), "value": text(value), **more}}


def find(name: str, **more: Any) -> dict[str, Any]:
    return {"request_range": {"key": key(name), **more}}


def remove(name: str, **more: Any) -> dict[str, Any]:
    return {"request_delete_range": {"key": key(name), **more}}


def compare(name: str, target: str, result: str = "EQUAL", **more: Any) -> dict[str, Any]:
    return {"key": key(name), "target": target, "result": result, **more}


CHOSEN: list[Request] = [
    ("/v3/kv/put", {"key": key("a"), "value": text("1")}),
    ("/v3/kv/put", {"key": key("a"), "value": text("2"), "prev_kv": True}),
    ("/v3/kv/put", {"key": key("b"), "value": ""}),
    ("/v3/kv/range", {"key": key("a")}),
    ("/v3/kv/range", EVERYTHING),
    ("/v3/kv/range", {**EVERYTHING, "revision": "@1"}),
    ("/v3/kv/range", {**EVERYTHING, "revision": "@99"}),
    ("/v3/kv/range", {**EVERYTHING, "limit": 1}),
    ("/v3/kv/range", {**EVERYTHING, "limit": "1", "serializable": True}),
    ("/v3/kv/range", {**EVERYTHING, "count_only": True}),
    ("/v3/kv/range", {**EVERYTHING, "keys_only": True, "sort_order": "DESCEND", "sort_target": "KEY"}),
    ("/v3/kv/range", {**EVERYTHING, "sort_target": "VERSION", "sort_order": "ASCEND"}),
    ("/v3/kv/range", {**EVERYTHING, "sort_target": 3}),
    ("/v3/kv/range", {**EVERYTHING, "min_mod_revision": "@3"}),
    ("/v3/kv/range", {**EVERYTHING, "max_create_revision": "@1"}),
    ("/v3/kv/range", {"key": key("a"), "rangeEnd": key("c"), "limit": None, "keysOnly": True}),
    ("/v3/kv/txn", {"compare": [compare("a", "MOD", modRevision="@2")],
                    "success": [{"requestRange": {"key": key("a")}}]}),
    ("/v3/kv/range", {"key": ""}),
    ("/v3/kv/range", {}),
    ("/v3/kv/put", {"value": text("1")}),
    ("/v3/kv/range", {"key": key("a"), "range_end": key("a")}),
    ("/v3/kv/range", {"key": key("b"), "range_end": key("a")}),
    ("/v3/kv/txn", {"compare": [compare("a", "VERSION", version=2)], "success": [put("c", "3"), find("c")]}),
    ("/v3/kv/txn", {"compare": [compare("a", "VERSION", version=7)], "success": [put("c", "3")],
                    "failure": [find("a"), remove("a", prev_kv=True), find("a")]}),
    ("/v3/kv/txn", {"compare": [compare("a", "CREATE", create_revision=0)], "success": [put("a", "new")]}),
    ("/v3/kv/txn", {"compare": [compare("q", "VALUE", value=text("x"))], "success": [put("a", "new")]}),
    ("/v3/kv/txn", {"compare": [compare("q", "VALUE", "NOT_EQUAL", value=text("x"))]}),
    ("/v3/kv/txn", {"compare": [compare("q", "MOD", "LESS", mod_revision=1)], "success": [put("a", "n")]}),
    ("/v3/kv/txn", {"compare": [compare("a", "MOD", "GREATER", mod_revision="@2")], "failure": [find("a")]}),
    ("/v3/kv/txn", {"compare": [{**EVERYTHING, "target": "VERSION", "result": 1}], "success": [find("a")]}),
    ("/v3/kv/txn", {"compare": [{**compare("none", "VERSION", "GREATER"), "range_end": key("nonf")}]}),
    ("/v3/kv/txn", {"compare": [{"key": key("a")}], "success": [find("a")]}),
    ("/v3/kv/txn", {"success": [put("a", "1"), put("a", "2")]}),
    ("/v3/kv/txn", {"success": [put("a", "1"), remove("a")]}),
    ("/v3/kv/txn", {"success": [remove("a"), remove("a")]}),
    ("/v3/kv/txn", {"success": [{"request_delete_range": {"key": text(b"\xff"), "range_end": text(b"\0")}},
                                {"request_put": {"key": text(b"\xff")}}]}),
    ("/v3/kv/deleterange", {"key": text(b"\xff")}),
    ("/v3/kv/txn", {}),
    ("/v3/kv/txn", {"success": [{"request_txn": {"success": [put("t", "1"), find("t")]}}, put("u", "2")]}),
    ("/v3/kv/txn", {"success": [{"request_txn": {"success": [put("t", "1")]}}, put("t", "2")]}),
    ("/v3/kv/txn", {"success": [{"request_txn": {"success": [put("t", "1")], "failure": [put("t", "2")]}}]}),
    ("/v3/kv/txn", {"success": [put("i", "1", ignore_value=True)]}),
    ("/v3/kv/put", {"key": key("b"), "ignore_value": True}),
    ("/v3/kv/put", {"key": key("nokey"), "ignore_value": True}),
    ("/v3/kv/put", {"key": key("b"), "value": text("x"), "lease": 12345}),
    ("/v3/kv/txn", {"success": [put("l", "1", lease=12345)]}),
    ("/v3/lease/grant", {"TTL": 60, "ID": LEASE}),
    ("/v3/lease/grant", {"TTL": 60, "ID": LEASE}),
    ("/v3/lease/grant", {"TTL": 0, "ID": LEASE + 1}),
    ("/v3/lease/grant", {"TTL": 60, "ID": -LEASE}),
    ("/v3/lease/grant", {"TTL": "99999999999", "ID": LEASE + 2}),
    ("/v3/kv/put", {"key": key("l"), "value": text("x"), "lease": LEASE}),
    ("/v3/kv/range", {"key": key("l")}),
    ("/v3/lease/timetolive", {"ID": LEASE, "keys": True}),
    ("/v3/kv/lease/timetolive", {"ID": str(LEASE)}),
    ("/v3/kv/txn", {"compare": [compare("l", "LEASE", lease=LEASE)], "success": [find("l")]}),
    ("/v3/kv/put", {"key": key("l"), "value": text("y"), "ignore_lease": True}),
    ("/v3/kv/range", {"key": key("l")}),
    ("/v3/lease/keepalive", {"ID": LEASE}),
    ("/v3/lease/revoke", {"ID": LEASE}),
    ("/v3/lease/revoke", {"ID": LEASE}),
    ("/v3/lease/keepalive", {"ID": LEASE}),
    ("/v3/lease/timetolive", {"ID": LEASE}),
    ("/v3/kv/range", {"key": key("l")}),
    ("/v3/kv/deleterange", {"key": key("b"), "prev_kv": True}),
    ("/v3/kv/deleterange", {"key": key("b")}),
    ("/v3/kv/deleterange", {}),
    ("/v3/kv/range", {**EVERYTHING, "revision": "@3"}),
    ("/v3/kv/compaction", {"revision": "@4"}),
    ("/v3/kv/compaction", {"revision": "@4"}),
    ("/v3/kv/compaction", {"revision": "@999"}),
    ("/v3/kv/range", {**EVERYTHING, "revision": "@3"}),
    ("/v3/kv/range", {**EVERYTHING, "revision": "@4"}),
    ("/v3/kv/deleterange", {**EVERYTHING, "prev_kv": True}),
    ("/v3/kv/range", EVERYTHING),
    ("/v3/kv/range", {"key": key("a"), "nonsense": 1}),
    ("/v3/lease/timetolive", {"ID": 4711}),
    ("/v3/kv/put", {"key": key("big"), "value": text(b"x" * 1_600_000)}),
    ("/v3/kv/txn", {"success": [put(str(number), "x") for number in range(129)]}),
]  # fmt: skip


def test_fixed_requests_get_the_same_responses(sides: tuple[Side, Side]) -> None:
    """Compares the status, body and revisions, including those of error responses."""
    peer, ours = sides
    for path, body in CHOSEN:
        expected, given = peer.call(path, body), ours.call(path, body)
        assert given == expected, f"{path} {json.dumps(body)[:300]}"


def test_several_messages_in_one_body_get_the_same_responses(sides: tuple[Side, Side]) -> None:
    quiet, first, second = text("stream-quiet"), text("stream-1"), text("stream-2")
    watches = [
        *({"create_request": {"key": quiet, "watch_id": number}} for number in (0, 1, 0, 1)),
        {"cancel_request": {"watch_id": 1}},
        {"cancel_request": {"watch_id": 9}},
        {"create_request": {"key": quiet, "range_end": quiet}},
        *({"create_request": {"key": each, "start_revision": "@1"}} for each in (first, second)),
    ]

    def answers(side: Side) -> list[Any]:
        side.call("/v3/lease/grant", {"ID": 41, "TTL": 600})
        for each in (first, second):
            side.call("/v3/kv/put", {"key": each})
        status, alarms = side.call("/v3/maintenance/alarm", {})
        alarms.pop("header", None)  # etcd 3.4 sends none, unlike 3.5.
        return [
            (status, alarms),
            side.stream("/v3/lease/keepalive", [{"ID": 41}, {"ID": 42}], 2),
            sorted(
                side.stream("/v3/watch", watches, 10), key=lambda each: each["result"].get("watch_id", "")
            ),
        ]

    peer, ours = sides
    assert answers(ours) == answers(peer)


def test_locks_and_elections_get_the_same_responses(sides: tuple[Side, Side]) -> None:
    name = {"name": text("vote")}
    leader = {**name, "key": text("vote/ab"), "rev": "@1", "lease": 0xAB}
    requests: list[Request] = [
        *(("lease/grant", {"ID": each, "TTL": 600}) for each in (0xAB, -0xCD)),
        ("election/leader", name),
        ("election/campaign", {**name, "lease": 404}),
        ("election/campaign", {**name, "lease": 0xAB, "value": text("a")}),
        ("election/proclaim", {"leader": leader, "value": text("b")}),
        *(
            (f"election/{method}", body)
            for method in ("proclaim", "resign")
            for body in ({}, {"leader": leader | {"rev": "@2"}}, {"leader": {"lease": 0xAB}})
        ),
        ("election/leader", name),
        ("election/resign", {"leader": leader}),
        ("election/proclaim", {"leader": leader}),
        ("lock/lock", {**name, "lease": 404}),
        ("lock/lock", {**name, "lease": -0xCD}),
        ("lock/lock", {"lease": 0xAB}),
        *(("lock/unlock", {"key": text(each)}) for each in ("/ab", "/ab", "")),
    ]
    peer, ours = sides
    for path, body in requests:
        assert ours.call(f"/v3/{path}", body) == peer.call(f"/v3/{path}", body), (path, body)
    assert ours.stream("/v3/election/observe", [name], 1) == peer.stream("/v3/election/observe", [name], 1)


def test_lock_needs_a_grant_for_its_prefix(cluster: Cluster, sides: tuple[Side, Side]) -> None:
    assert cluster.cli("policy", "set", "locks", "--write", "etcd:own/", "--read", "etcd:zz").exit_code == 0
    token = cluster.cli("token", "create", "--role", "user", "--policy", "locks").stdout.strip()
    with closing(type(sides[1])(cluster.leader().etcd_port, token)) as side:
        for path in ("/v3/lock/lock", "/v3/election/leader"):
            assert side.call(path, {"name": text("own")})[0] in {0, 200}
            assert side.call(path, {"name": text("other")})[0] in {7, 403}
        assert side.call("/v3/election/campaign", {"name": text("zz")})[0] in {7, 403}
        key = side.call("/v3/election/leader", {"name": text("own")})[1]["kv"]["key"]
        assert side.call("/v3/lock/unlock", {"key": key})[0] in {0, 200}


def random_request(random: Random, run: str) -> Request:
    """Generate a random request on a few keys, some of which are not valid UTF-8."""

    def name() -> bytes:
        return run.encode() + random.choice((b"a", b"b", b"b\x00", b"b\xff\xfe", b"c", b"\x00", b"d"))

    def within() -> dict[str, Any]:
        end = random.choice((b"", b"", name(), run.encode() + b"\xff\xff\xff"))
        return {"key": text(name()), "range_end": text(end)} if end else {"key": text(name())}

    def step() -> dict[str, Any]:
        match random.randrange(5):
            case 0 | 1:
                return {
                    "request_put": {"key": text(name()), "value": text(random.randbytes(3)), "prev_kv": True}
                }
            case 2:
                return {"request_delete_range": {**within(), "prev_kv": random.random() < 0.5}}
            case 3:
                return {"request_range": {**within(), "limit": random.randrange(3)}}
            case _:
                return {"request_txn": branch()}

    def branch() -> dict[str, Any]:
        target, field = random.choice((
            ("VERSION", "version"), ("CREATE", "create_revision"),
            ("MOD", "mod_revision"), ("VALUE", "value"),
        ))  # fmt: skip
        value: Any = {"version": random.randrange(3), "value": text(random.randbytes(1))}.get(
            field, f"@{random.randrange(9)}"
        )
        sign = random.choice(("EQUAL", "GREATER", "LESS", "NOT_EQUAL"))
        return {
            "compare": [{**within(), "target": target, "result": sign, field: value}],
            "success": [step() for _ in range(random.randrange(3))],
            "failure": [step() for _ in range(random.randrange(3))],
        }

    match random.randrange(8):
        case 0 | 1 | 2:
            value = {"key": text(name()), "value": text(random.randbytes(4))}
            return "/v3/kv/put", {**value, "prev_kv": random.random() < 0.5}
        case 3:
            return "/v3/kv/deleterange", within()
        case 4 | 5:
            order = random.choice(("NONE", "ASCEND", "DESCEND"))
            target = random.choice(("KEY", "VERSION", "CREATE", "MOD"))
            request = {**within(), "sort_order": order, "sort_target": target, "limit": random.randrange(4)}
            return "/v3/kv/range", request | (
                {"revision": f"@{random.randrange(40)}"} if random.random() < 0.3 else {}
            )
        case _:
            return "/v3/kv/txn", branch()


def test_random_requests_get_the_same_responses(sides: tuple[Side, Side]) -> None:
    """Sends 2,000 requests, then watches all their changes. A mismatch prints the seed."""
    peer, ours = sides
    seed = int(os.environ.get("RAFTOS_ETCD_SEED", secrets.randbelow(2**32)))
    random, run = Random(seed), f"drawn-{time.time_ns()}"
    for number in range(REQUESTS):
        path, body = random_request(random, run)
        expected, given = peer.call(path, body), ours.call(path, body)
        assert given == expected, f"RAFTOS_ETCD_SEED={seed}, request {number}: {path} {json.dumps(body)}"
    last = text(f"{run}~")
    for side in sides:
        side.call("/v3/kv/put", {"key": last})
    request = {"key": text(run), "range_end": text(f"{run}\x7f"), "start_revision": "@1", "prev_kv": True}
    assert ours.changes(request, last) == peer.changes(request, last), f"RAFTOS_ETCD_SEED={seed}"
