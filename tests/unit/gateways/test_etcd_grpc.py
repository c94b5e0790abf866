"""Watches, limits and bad input of the gRPC codec. `tests/etcd` runs real clients against it."""

import asyncio
import time
from contextlib import suppress
from random import Random

import pytest
from h2.connection import H2Connection
from h2.errors import ErrorCodes

from raftos.errors import NoSpace, RateLimited
from raftos.gateways.etcd import errors, ranges, watch
from raftos.gateways.etcd.grpc import call, connection, gateway
from raftos.gateways.etcd.range_index import RangeIndex
from raftos.gateways.etcd.service import EtcdService
from raftos.state.domains import etcd
from tests.unit.api.credentials import token_of
from tests.unit.api.harness import TOKEN, run
from tests.unit.gateways.grpc_client import WATCH, framed, listening


@pytest.fixture
def served(tmp_path):
    """Runs `scenario(client, listener, api)` against one member."""

    def start(scenario, **options):
        async def whole(api):
            async with listening(api, options.get("names", ["n1"])[-1]) as listener:
                await scenario(await listener.connect(), listener, api)

        run(tmp_path, whole, **options)

    return start


def frame(kind, payload=b"", stream=0, flags=0, length=None):
    size = len(payload) if length is None else length
    return size.to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def test_range_index_finds_exactly_the_ranges_of_a_key():
    random, index = Random(1), RangeIndex()

    def key():
        return bytes(random.choices(b"\0ab\xff", k=random.randint(1, 3)))

    spans = [(key(), random.choice((b"", b"\0", key(), key()))) for _ in range(400)]
    for number, span in enumerate(spans):
        index.add(number, *span)
    for number in range(0, 400, 2):
        index.discard(number, *spans[number])
    for each in (key() for _ in range(200)):
        assert sorted(index.matching(each)) == [n for n in range(1, 400, 2) if etcd.holds(*spans[n], each)]


def test_large_values_and_paged_ranges(served, monkeypatch):
    monkeypatch.setattr(ranges, "PAGE_BYTES", 150_000)

    async def scenario(client, *_):
        await asyncio.gather(*(client.call("Put", key=b"%d" % n, value=bytes(100_000)) for n in range(8)))
        found = await client.call("Range", key=b"0", range_end=b"9", limit=7)
        assert [each.key for each in found.kvs] == [b"%d" % n for n in range(7)]
        assert found.count == 8
        assert found.more is True
        assert found.header.revision == 9

    served(scenario)


@pytest.mark.slow
def test_sorted_range_may_exceed_the_response_limit(served, monkeypatch):
    requests = [
        {"key": b"0", "range_end": b"9", "sort_target": target, "sort_order": order, **options}
        for target in ("KEY", "VERSION", "CREATE", "MOD", "VALUE")
        for order in ("NONE", "ASCEND", "DESCEND")
        for options in ({}, {"limit": 7}, {"revision": 9}, {"keys_only": True})
    ]

    async def scenario(client, *_):
        for at, key in enumerate(b"31405267414"):
            await client.call("Put", key=bytes([key]), value=Random(at).randbytes(1_000))
        whole = [await client.call("Range", **request) for request in requests]
        monkeypatch.setattr(ranges, "PAGE_BYTES", 1_500)
        monkeypatch.setattr("raftos.state.domains.etcd.queries.MAX_RESPONSE_BYTES", 4_000)
        assert [await client.call("Range", **request) for request in requests] == whole

    served(scenario)


def test_slow_watch_delays_only_itself_and_misses_nothing(served, monkeypatch):
    monkeypatch.setattr(call, "FULL_BYTES", 50_000)

    async def scenario(client, listener, _):
        slow, quick = await client.watch(key=b"k"), await client.watch(key=b"k")
        client.paused.add(slow)
        for _ in range(30):
            await client.call("Put", key=b"k", value=bytes(20_000))
        assert len(await client.events(quick, 30)) == 30
        assert listener.connections[0]._calls[slow].output_bytes < 100_000
        await client.send(slow, framed("WatchRequest", progress_request={}))
        client.resume(slow)
        assert [each.kv.version for each in await client.events(slow, 30)] == list(range(1, 31))
        progress = await client.receive(slow, "WatchResponse")
        assert progress.watch_id == -1
        assert progress.header.revision == 31
        assert progress.events == []

    served(scenario)


def test_progress_never_moves_a_client_back(served):
    async def scenario(client, *_):
        stream = await client.watch(key=b"k", start_revision=3)
        await client.send(stream, framed("WatchRequest", progress_request={}))
        await client.call("Range", key=b"k")
        assert not client.data[stream]
        await client.call("Put", key=b"other")
        assert (await client.receive(stream, "WatchResponse")).header.revision == 2

    served(scenario)


def test_large_revision_is_one_message_or_fragments(served, monkeypatch):
    monkeypatch.setattr(watch, "MAX_LOOP_CHANGES", 5)
    monkeypatch.setattr(watch, "FRAGMENT_BYTES", 5_000)

    async def scenario(client, *_):
        await client.call(
            "Txn", success=[{"request_put": {"key": b"k%02d" % n, "value": bytes(1_000)}} for n in range(20)]
        )
        span = {"key": b"k", "range_end": b"l", "prev_kv": True}
        whole, pieces = await client.watch(**span), await client.watch(**span, fragment=True)
        await client.call("DeleteRange", key=b"k", range_end=b"l")
        assert len((await client.receive(whole, "WatchResponse")).events) == 20
        received = [await client.receive(pieces, "WatchResponse") for _ in range(5)]
        assert [(len(each.events), each.fragment) for each in received] == [(4, True)] * 4 + [(4, False)]
        await client.call("Put", key=b"k")
        assert (await client.events(whole, 1))[0].kv.key == b"k"

    served(scenario)


def test_watches_hold_bounded_memory(served, monkeypatch):
    monkeypatch.setattr(watch, "MAX_WATCHES", 40)

    async def scenario(client, listener, _):
        stream = await client.watch(key=bytes(20_000), filters=[1, 7] * 2_000)
        (held,) = listener.gateway.service.watches.streams
        assert [each.request.filters for each in held._watches.values()] == [[1]]
        await client.send(stream, framed("WatchRequest", create_request={"key": bytes(30_000)}))
        assert "limit of 40 watches" in (await client.receive(stream, "WatchResponse")).cancel_reason

    served(scenario)


def test_viewer_may_run_a_read_only_transaction(served):
    async def scenario(client, _, api):
        viewer = await token_of(api, "viewer")
        await client.call("Put", key=b"k", value=b"v")
        applied = api.member.machine.applied_index
        reading, writing = client.start("KV/Txn", viewer), client.start("KV/Txn", viewer)
        await client.send(reading, framed("TxnRequest", success=[{"request_range": {"key": b"k"}}]), end=True)
        await client.send(writing, framed("TxnRequest", failure=[{"request_put": {"key": b"k"}}]), end=True)
        assert (await client.receive(reading, "TxnResponse")).responses[0].response_range.kvs[0].value == b"v"
        assert await client.ended(writing) == (7, "etcdserver: permission denied")
        assert api.member.machine.applied_index == applied

    served(scenario)


def test_every_method_rejects_a_token_that_may_only_join(served):
    async def scenario(client, listener, api):
        joining = await token_of(api, "member")
        for name, method in gateway.GrpcGateway(
            listener.gateway.service, listener.gateway.locks
        ).methods.items():
            if name != "Auth/Authenticate":
                key = {"key": b"k"} if name in {"KV/Range", "KV/Put", "KV/DeleteRange"} else {}
                await client.send(
                    stream := client.start(name, joining), framed(method.request, **key), end=True
                )
                assert (name, await client.ended(stream)) == (name, (7, "etcdserver: permission denied"))

    served(scenario)


def test_calls_and_streams_end_without_a_leader(served, monkeypatch):
    monkeypatch.setattr(gateway, "LOST_S", 0.05)

    async def scenario(client, listener, api):
        await client.call("Put", key=b"k")
        plain, strict = await client.watch(key=b"k"), client.start(WATCH, hasleader="true")
        await client.call("Range", key=b"k")
        api.cluster.cut("id-n3")
        await asyncio.sleep(0.2)
        listener.connections[0].check_timeouts(time.monotonic())
        assert await client.ended(plain) == (14, "etcdserver: request timed out")
        for stream in (strict, client.start("KV/Range", hasleader="true")):
            assert await client.ended(stream) == (14, "etcdserver: no leader")
        assert not listener.gateway.service.watches.count
        await client.send(write := client.start("KV/Put"), framed("PutRequest", key=b"k"), end=True)
        assert await client.ended(write) == (14, "there is no connection available")
        assert (await client.call("Range", key=b"k", serializable=True)).kvs[0].version == 1

    served(scenario, names=["n1", "n2", "n3"])


def test_errors_that_clients_compare_are_exact():
    assert errors.status_of(NoSpace("the disk is full")) == (8, "etcdserver: mvcc: database space exceeded")
    assert errors.status_of(RateLimited("wait")) == (8, "etcdserver: too many requests")


def test_bad_calls_are_rejected_before_their_body(served):
    async def scenario(client, *_):
        assert await client.ended(client.start("KV/Put", "wrong")) == (16, "etcdserver: invalid auth token")
        assert await client.ended(client.start("KV/Put", "")) == (3, "etcdserver: user name is empty")
        assert "raftos backup create" in (await client.ended(client.start("Maintenance/Snapshot")))[1]
        for method, data, code in (
            ("KV/Put", (gateway.MAX_MESSAGE_BYTES + 1).to_bytes(5), 8),
            ("Auth/Authenticate", (gateway.MAX_LOGIN_BYTES + 1).to_bytes(5), 8),
            ("KV/Put", b"\1\0\0\0\0", 12),
            ("KV/Put", b"\0\0\0\0\1\xff", 13),
            ("KV/Put", b"\0\0\0\0\2\0", 13),
            ("KV/Txn", framed("TxnRequest", success=[{}] * 10_000), 3),
        ):
            await client.send(stream := client.start(method), data, end=True)
            assert (await client.ended(stream))[0] == code
        assert (await client.call("Range", key=b"k")).count == 0

    served(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    "flood",
    [
        frame(6, bytes(8)) * 3_000,
        frame(4) * 3_000,
        frame(0, bytes(100_000), 1, length=2**24 - 1),
        frame(1, bytes(16_000), 1) + frame(9, bytes(16_000), 1) * 8,
    ],
    ids=["pings", "settings", "long frame", "long headers"],
)
def test_flood_closes_the_connection(served, flood):
    async def scenario(client, listener, _):
        await client.until(lambda: client.h2.remote_settings.max_concurrent_streams == connection.MAX_STREAMS)
        client.h2.receive_data = lambda _data: []  # It did not send the frames that the member answers.
        client.writer.write(flood)
        await client.until(lambda: client.is_closed)
        assert (await (await listener.connect()).call("Range", key=b"k")).count == 0

    served(scenario)


def test_rapid_resets_close_the_connection(served, monkeypatch):
    monkeypatch.setattr(connection, "MAX_CONTROL_FRAMES", 50)

    async def scenario(client, *_):
        for _ in range(100):
            client.h2.reset_stream(client.start(WATCH))
        await client.until(lambda: client.is_closed)
        assert client.goaway == ErrorCodes.ENHANCE_YOUR_CALM

    served(scenario)


def test_stalled_and_silent_clients_are_dropped(served, monkeypatch):
    monkeypatch.setattr(connection, "STALLED_S", 5)

    async def scenario(client, listener, _):
        client.paused.add(stream := await client.watch(key=b"k"))
        await client.call("Put", key=b"k", value=bytes(200_000))
        await client.until(lambda: len(client.data[stream]) > 60_000)
        listener.connections[0].check_timeouts(time.monotonic() + 6)
        assert await client.ended(stream) == ("reset", ErrorCodes.CANCEL)
        listener.connections[0].check_timeouts(time.monotonic() + connection.SILENT_S + 1)
        await client.until(lambda: client.is_closed)
        assert not listener.gateway.service.watches.count

    served(scenario)


def test_shutdown_ends_streams_and_sends_goaway(served):
    async def scenario(client, listener, _):
        stream = await client.watch(key=b"k")
        await listener.server.close()
        await client.until(lambda: client.is_closed)
        assert client.status[stream][0] == 14
        assert client.goaway == ErrorCodes.NO_ERROR

    served(scenario)


def valid_conversation():
    h2 = H2Connection()
    h2.initiate_connection()
    for stream, method, body in (
        (1, WATCH, framed("WatchRequest", create_request={"key": b"f", "start_revision": 1})),
        (3, "KV/Txn", framed("TxnRequest", success=[{"request_put": {"key": b"f", "value": b"v"}}])),
        (5, "KV/Range", framed("RangeRequest", key=b"f", range_end=b"g", sort_target=1)),
        (7, "Lease/LeaseKeepAlive", framed("LeaseRequest", ID=1)),
    ):
        headers = {
            ":method": "POST",
            ":scheme": "http",
            ":authority": "x",
            ":path": f"/etcdserverpb.{method}",
        }
        h2.send_headers(stream, [*headers.items(), ("content-type", "application/grpc"), ("token", TOKEN)])
        h2.send_data(stream, body, end_stream=stream in {3, 5})
    h2.ping(bytes(8))
    h2.reset_stream(1)
    return bytes(h2.data_to_send())


def damaged(random, data):
    data = bytearray(data)
    for _ in range(random.randint(1, 3)):
        at = random.randrange(3, len(data) + 1)
        match random.randrange(4):
            case 0:
                del data[at:]
            case 1:
                data += frame(
                    random.randrange(11),
                    random.randbytes(random.choice((0, 4, 5, 6, 8))),
                    random.randrange(9),
                    random.randrange(64),
                )
            case _:
                data[at : at + 1] = random.randbytes(1)
    return bytes(data)


@pytest.mark.slow
def test_malformed_and_truncated_frames_affect_no_other_client(served, capsys, caplog):
    async def scenario(client, listener, _):
        random, conversation = Random(1), valid_conversation()
        stream = await client.watch(key=b"k")
        for _ in range(100):
            reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
            writer.write(damaged(random, conversation))
            await client.call("Range", key=b"k")  # The member has parsed it by now.
            with suppress(OSError):
                writer.write_eof()
                async with asyncio.timeout(20):
                    await reader.read()
            writer.close()
        await client.call("Put", key=b"k")
        assert len(await client.events(stream, 1)) == 1
        assert len(listener.connections) == 1
        assert listener.gateway.service.watches.count == 1

    served(scenario)
    assert "internal error" not in "".join(capsys.readouterr())
    assert not caplog.records


@pytest.mark.parametrize(("writes", "size_bytes"), [(call.MAX_RUNNING, 1), (connection.MAX_LARGE, 70_000)])
def test_range_and_keep_alive_do_not_wait_for_writes_of_their_connection(
    served, monkeypatch, writes, size_bytes
):
    started = asyncio.Semaphore(0)
    synced = asyncio.Event()
    commit_all = EtcdService.commit_all

    async def held_puts(service, who, commands, *arguments):
        if isinstance(commands[0], etcd.Txn):
            for _ in commands:
                started.release()
            await synced.wait()
        return await commit_all(service, who, commands, *arguments)

    monkeypatch.setattr(EtcdService, "commit_all", held_puts)

    async def scenario(client, *_):
        held = asyncio.gather(*(client.call("Put", key=b"z", value=bytes(size_bytes)) for _ in range(writes)))
        for _ in range(writes):
            await started.acquire()

        stream = client.start("Lease/LeaseKeepAlive")
        await client.send(stream, framed("LeaseRequest", ID=7))
        assert (await client.receive(stream, "LeaseResponse")).ID == 7
        assert not (await client.call("Range", key=b"a", range_end=b"b")).kvs

        synced.set()
        await held

    served(scenario)
