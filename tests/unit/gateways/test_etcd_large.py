"""Large etcd responses and watch events cost the event loop a bounded amount of work."""

import asyncio
import threading
from random import Random

import pytest

from raftos.gateways.etcd import responses, watch
from raftos.gateways.etcd.grpc import short_ranges
from raftos.gateways.etcd.range_index import RangeIndex
from raftos.state.domains import etcd
from tests.unit.api.harness import run
from tests.unit.gateways.etcd_harness import call_ok, gateway_of, text, watch_during
from tests.unit.gateways.grpc_client import listening

KEYS = [b"k%02d" % number for number in range(20)]
PUTS = [{"request_put": {"key": key, "value": key}} for key in KEYS]
SPAN = {"key": b"k", "range_end": b"l"}
JSON_SPAN = {name: text(key) for name, key in SPAN.items()}


def with_keys(tmp_path, scenario):
    async def whole(api):
        async with listening(api, "n1") as listener:
            client = await listener.connect()
            await client.call("Txn", success=PUTS)
            await scenario(client, gateway_of(api))

    run(tmp_path, whole)


def calling_threads(monkeypatch, owner, name):
    threads, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *given: threads.append(threading.get_ident()) or original(*given))
    return threads


def test_large_responses_are_encoded_on_a_thread(tmp_path, monkeypatch):
    async def scenario(client, gateway):
        async def read():
            return [
                await client.call("Range", **SPAN),
                await client.call("Txn", success=[{"request_txn": {"success": [{"request_range": SPAN}]}}]),
                await call_ok(gateway, "/v3/kv/range", JSON_SPAN),
            ]

        on_loop = await read()
        monkeypatch.setattr(responses, "MAX_LOOP_ITEMS", 5)
        monkeypatch.setattr(short_ranges, "MAX_ROWS", 5)
        threads = calling_threads(monkeypatch, responses, "pair")
        assert await read() == on_loop
        await client.call("DeleteRange", **SPAN, prev_kv=True)
        assert len(threads) == 4 * len(KEYS)
        assert threading.get_ident() not in threads

    with_keys(tmp_path, scenario)


def test_equal_watches_share_their_work(tmp_path, monkeypatch):
    async def scenario(client, _):
        streams = [await client.watch(**SPAN) for _ in range(10)]
        lookups = calling_threads(monkeypatch, RangeIndex, "matching")
        filtered = calling_threads(monkeypatch, watch._Watch, "accepts")
        await client.call("DeleteRange", **SPAN)
        for stream in streams:
            assert [each.kv.key for each in await client.events(stream, 20)] == KEYS
        assert len(lookups) == 1
        assert len(filtered) == 20

    with_keys(tmp_path, scenario)


def test_different_watches_get_only_their_own_events(tmp_path):
    async def scenario(client, _):
        expected = [
            (SPAN, KEYS + KEYS[::-1]),
            (SPAN | {"prev_kv": True}, KEYS + KEYS[::-1]),
            (SPAN | {"filters": ["NODELETE"]}, KEYS[::-1]),
            (SPAN | {"start_revision": 4}, KEYS[::-1]),
            ({"key": KEYS[3]}, [KEYS[3]] * 2),
            ({"key": KEYS[2], "range_end": KEYS[5]}, KEYS[2:5] + KEYS[4:1:-1]),
        ]
        streams = [await client.watch(**request) for request, _ in expected]
        await client.call("DeleteRange", **SPAN)
        await client.call("Txn", success=PUTS[::-1])
        for stream, (request, keys) in zip(streams, expected, strict=True):
            events = await client.events(stream, len(keys))
            assert [each.kv.key for each in events] == keys
            assert events[0].HasField("prev_kv") == ("prev_kv" in request)

    with_keys(tmp_path, scenario)


def test_revision_of_several_blocks_is_one_json_message(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "FRAGMENT_BYTES", 200)

    async def scenario(_, gateway):
        _, message = await watch_during(
            gateway, JSON_SPAN | {"start_revision": 1}, lambda: asyncio.sleep(0.1)
        )
        assert [each["kv"]["key"] for each in message["events"]] == list(map(text, KEYS))

    with_keys(tmp_path, scenario)


@pytest.mark.parametrize("seed", range(5))
def test_keys_of_a_segment_match_the_same_ranges(seed):
    random, index, found = Random(seed), RangeIndex(), {}
    keys = [bytes(random.choices(b"\0ab\xff", k=random.randint(1, 3))) for _ in range(200)]
    spans = [(key, random.choice((b"", b"\0", random.choice(keys)))) for key in keys[:20]]
    for number, span in enumerate(spans):
        index.add(number, *span)
    for number in [*range(10)] * 2:
        index.discard(number, *spans[number])
    for key in keys:
        matched = [etcd.holds(*span, key) for span in spans[10:]]
        assert found.setdefault(index.segment_of(key), matched) == matched
