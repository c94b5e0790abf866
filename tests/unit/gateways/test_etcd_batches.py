"""Calls that share a batch are still authorized, limited, audited and applied one by one."""

import asyncio
from random import Random

import pytest
from h2.events import PingAckReceived

from raftos.errors import NoQuorum, OutcomeUnknown
from raftos.gateways.etcd import errors, watch
from raftos.gateways.etcd.grpc import call, connection, short_ranges
from raftos.gateways.etcd.grpc.batches import CallBatches
from raftos.gateways.etcd.grpc.gateway import GrpcGateway
from raftos.gateways.etcd.grpc.messages import MESSAGES
from tests.unit.api.harness import TOKEN
from tests.unit.api.restricted import restricted_token, run
from tests.unit.gateways.etcd_harness import call_ok, gateway_of, text
from tests.unit.gateways.grpc_client import WATCH, framed, listening

OK = 0
NOT_FOUND = 5
DENIED = 7
EXHAUSTED = 8
INTERNAL = 13
UNAVAILABLE = 14
UNAUTHENTICATED = 16


@pytest.fixture
def sizes(monkeypatch):
    """The number of calls in each batch that has run."""
    found = []
    run_batch = CallBatches._run

    def counted(self, key, batch, who):
        found.append(len(batch))
        return run_batch(self, key, batch, who)

    monkeypatch.setattr(CallBatches, "_run", counted)
    monkeypatch.setattr("raftos.gateways.etcd.grpc.batches.DEADLINE_SLICE_S", 1e9)
    return found


@pytest.fixture
def served(tmp_path):
    """Runs `scenario(client, api, admin, listener)`, with a client that has made one call."""

    def start(scenario):
        async def whole(api, admin):
            async with listening(api) as listener:
                await scenario(await known_client(listener), api, admin, listener)

        run(tmp_path, whole)

    return start


async def known_client(listener, token=TOKEN):
    client = await listener.connect()
    assert await codes(client, token, get(b"own/")) == [OK]
    return client


def put(key, **more):
    return "Put", {"key": key, **more}


def get(key, range_end=b"", **more):
    return "Range", {"key": key, "range_end": range_end, **more}


def send_together(client, token, *calls):
    """Send calls in one write, and return their streams."""
    flush = client.flush
    client.flush = lambda: None
    streams = []
    for method, fields in calls:
        streams.append(client.start(f"KV/{method}", token))
        client.h2.send_data(streams[-1], framed(f"{method}Request", **fields), end_stream=True)
    client.flush = flush
    flush()
    return streams


async def codes_of(client, streams):
    return [(await client.ended(stream))[0] for stream in streams]


async def codes(client, token, *calls):
    return await codes_of(client, send_together(client, token, *calls))


def test_each_call_of_a_batch_has_its_own_permission_and_result(served, sizes):
    async def scenario(own, _api, admin, listener):
        made = await restricted_token(admin, write=["etcd:own/"])
        client = await known_client(listener, made.token)
        puts = put(b"own/b"), put(b"other"), put(b"own/c"), put(b"own/d", lease=9)
        assert await codes(client, made.token, *puts) == [OK, DENIED, OK, NOT_FOUND]
        reads = get(b"own/b"), get(b"other"), get(b"own/", b"own0"), get(b"own/", b"p")
        assert await codes(client, made.token, *reads) == [OK, DENIED, OK, DENIED]
        assert sizes == [4, 2, 2]
        stored = await own.call("Range", key=b"\0", range_end=b"\0")
        assert [each.key for each in stored.kvs] == [b"own/b", b"own/c"]

        await admin.access.revoke_token(made.id)
        assert await codes(client, made.token, reads[0], puts[0]) == [UNAUTHENTICATED] * 2

    served(scenario)


def test_connections_share_a_batch_only_with_the_same_token(served, sizes):
    async def scenario(first, _api, admin, listener):
        made = await restricted_token(admin, write=["etcd:own/"])
        clients = {first: TOKEN, await known_client(listener): TOKEN}
        clients[await known_client(listener, made.token)] = made.token
        sent = {client: send_together(client, token, put(b"other")) for client, token in clients.items()}
        assert [await codes_of(*each) for each in sent.items()] == [[OK], [OK], [DENIED]]
        assert sorted(sizes) == [1, 2]

    served(scenario)


@pytest.mark.parametrize("range_end", [b"", b"own0"])
def test_batched_read_is_authorized_again_after_its_barrier(served, monkeypatch, sizes, range_end):
    async def scenario(_client, api, admin, listener):
        made = await restricted_token(admin, write=["etcd:own/"])
        client = await known_client(listener, made.token)
        barrier = api.member.consensus.read_barrier

        async def barrier_with_change(*arguments, **options):
            monkeypatch.setattr(api.member.consensus, "read_barrier", barrier)
            await admin.access.set_policy("team", write=["etcd:else/"])
            return await barrier(*arguments, **options)

        monkeypatch.setattr(api.member.consensus, "read_barrier", barrier_with_change)
        assert await codes(client, made.token, *[get(b"own/a", range_end)] * 2) == [DENIED] * 2
        assert sizes == [2]

    served(scenario)


@pytest.mark.parametrize("range_end", [b"", b"z"])
def test_only_serializable_reads_of_a_batch_skip_the_barrier(served, monkeypatch, range_end):
    async def scenario(client, api, *_):
        async def no_quorum(*_arguments, **_options):
            raise NoQuorum("no leader")

        monkeypatch.setattr(api.member.consensus, "read_barrier", no_quorum)
        reads = get(b"a", range_end, serializable=True), get(b"a", range_end)
        assert await codes(client, TOKEN, *reads) == [OK, UNAVAILABLE]

    served(scenario)


def test_rate_limit_counts_each_call(served):
    async def scenario(_client, _api, admin, listener):
        made = await restricted_token(admin, write=["etcd:own/"])
        client = await known_client(listener, made.token)
        await admin.access.set_policy("team", write=["etcd:own/"], rate=2)
        found = await codes(client, made.token, *[put(b"own/a")] * 40)
        assert set(found) == {OK, EXHAUSTED}

    served(scenario)


def test_deleted_range_is_audited_among_plain_puts(served, monkeypatch, sizes):
    async def scenario(client, api, *_):
        entries = []
        monkeypatch.setattr(api.member.writes, "audit", lambda *entry: entries.append(entry[3]))
        delete = "DeleteRange", {"key": b"a", "range_end": b"b"}
        txn = "Txn", {"success": [{"request_delete_range": {"key": b"c", "range_end": b"d"}}]}
        assert await codes(client, TOKEN, put(b"a"), delete, put(b"c"), txn, put(b"")) == [OK] * 4 + [3]
        assert sizes == [5]
        assert entries == ["delete a..b", "delete c..d"]

    served(scenario)


@pytest.mark.parametrize(("failure", "code"), [(OutcomeUnknown("no response"), OK), (KeyError(), INTERNAL)])
def test_batch_that_fails_after_its_proposal_is_applied_once(served, monkeypatch, failure, code):
    async def scenario(client, api, *_):
        submit = api.member.submit

        async def fail_once(who, writes, deadline):
            monkeypatch.setattr(api.member, "submit", submit)
            await submit(who, writes, deadline)
            if isinstance(failure, KeyError):
                raise failure
            return [failure] * len(writes)

        monkeypatch.setattr(api.member, "submit", fail_once)
        assert await codes(client, TOKEN, put(b"a"), put(b"b")) == [code] * 2
        assert [each.version for each in (await client.call("Range", key=b"a", range_end=b"c")).kvs] == [1, 1]

    served(scenario)


def test_lost_leader_lets_clients_repeat_only_writes_that_were_not_proposed(served, monkeypatch):
    async def scenario(client, api, _admin, listener):
        monkeypatch.setattr(api.member, "submit", lambda *_: asyncio.Future())
        streams = send_together(client, TOKEN, *[put(b"k")] * (call.MAX_RUNNING + 1))
        await client.call("Range", key=b"k")
        monkeypatch.setattr(GrpcGateway, "_has_lost_leader", lambda _: True)
        listener.connections[0].check_timeouts(0)
        messages = [(await client.ended(stream))[1] for stream in streams]
        assert messages == [errors.TIMED_OUT] * call.MAX_RUNNING + [errors.NOT_STARTED]

    served(scenario)


def test_flood_is_limited_and_delays_no_other_connection(served, monkeypatch, sizes):
    async def scenario(client, api, _admin, listener):
        submit = api.member.submit
        released = asyncio.Event()

        async def held(who, writes, deadline):
            if writes[0][1].plain_put.key == b"flood":
                await released.wait()
            return await submit(who, writes, deadline)

        monkeypatch.setattr(api.member, "submit", held)
        flood = send_together(client, TOKEN, *[put(b"flood")] * 300)
        await client.call("Range", key=b"flood")  # It follows the flood, which has therefore been parsed.
        assert sum(sizes) == call.MAX_RUNNING + 1
        assert await codes(await known_client(listener), TOKEN, put(b"other")) == [OK]

        client.h2.reset_stream(flood.pop())
        client.h2.reset_stream(flood.pop(0))
        await client.call("Range", key=b"flood")
        released.set()
        assert await codes_of(client, flood) == [OK] * 298
        assert (await client.call("Range", key=b"flood")).kvs[0].version == 299

    served(scenario)


def test_short_ranges_wait_for_a_scan_slot_and_gets_do_not(served):
    async def scenario(client, api, *_):
        scans = api.member.admission.scans
        tickets = [scans.request("other", None, 1, 1e12) for _ in range(scans.capacity)]
        scan, point = send_together(client, TOKEN, get(b"a", b"b"), get(b"a"))
        assert await codes_of(client, [point]) == [OK]
        assert scan not in client.status
        for ticket in tickets:
            ticket.release()
        assert await codes_of(client, [scan]) == [OK]

    served(scenario)


def test_call_whose_message_is_late_or_in_pieces_is_served(served):
    async def scenario(client, _api, _admin, listener):
        message = framed("PutRequest", key=b"k")
        streams = [client.start("KV/Put"), client.start("KV/Put")]
        for stream in streams:
            await client.send(stream, message[:3])
        await client.call("Range", key=b"k")
        await client.send(streams[0], message[3:])
        assert await codes_of(client, streams[:1]) == [OK]
        listener.connections[0].check_timeouts(0)
        await client.send(streams[1], message[3:-1], end=True)
        assert await codes_of(client, streams[1:]) == [INTERNAL]

    served(scenario)


def test_shutdown_waits_for_batched_calls(served, monkeypatch):
    async def scenario(client, api, _admin, listener):
        submit = api.member.submit
        closing = []

        async def during_shutdown(*arguments):
            closing.append(asyncio.create_task(listener.connections[0].finish()))
            return await submit(*arguments)

        monkeypatch.setattr(api.member, "submit", during_shutdown)
        assert await codes(client, TOKEN, put(b"a"), put(b"b")) == [OK] * 2
        await closing[0]

    served(scenario)


def test_batched_ranges_equal_single_ones_while_keys_change(served, monkeypatch):
    monkeypatch.setattr(short_ranges, "MAX_CACHE_BYTES", 60_000)
    monkeypatch.setattr(short_ranges, "MAX_RANGE_BYTES", 30_000)
    random = Random(1)

    def key():
        return b"%03d" % random.randrange(200)

    async def scenario(client, *_):
        await codes(client, TOKEN, *[put(b"%03d" % number, value=b"old") for number in range(200)])
        for _ in range(60):
            await client.call("Put", key=key(), value=random.randbytes(random.choice([0, 9, 9, 9, 20_000])))
            await client.call("DeleteRange", key=key())
            span = {"key": key(), "range_end": random.choice([b"", b"\0", key()])}
            span["limit"] = random.choice([-1, 0, 0, 1, 50])
            single = await client.call("Range", **span, sort_order="ASCEND")
            assert await client.call("Range", **span) == single

    served(scenario)


def test_replaced_state_empties_the_cache(served, monkeypatch):
    async def scenario(client, api, *_):
        await client.call("Put", key=b"a")
        encoded = []
        encode = short_ranges._encode
        monkeypatch.setattr(short_ranges, "_encode", lambda row: encoded.append(row) or encode(row))
        for _ in range(2):
            await client.call("Range", key=b"a", range_end=b"b")
        assert len(encoded) == 1
        for listener in api.member.machine._replaced_listeners:
            listener()
        await client.call("Range", key=b"a", range_end=b"b")
        assert len(encoded) == 2

    served(scenario)


def test_equal_watches_that_fall_behind_share_pages_and_miss_nothing(served, monkeypatch):
    monkeypatch.setattr(call, "FULL_BYTES", 100_000)
    pages = []
    send_page = watch.WatchHub._send_past_page
    monkeypatch.setattr(
        watch.WatchHub, "_send_past_page", lambda *given: pages.append(1) or send_page(*given)
    )

    async def scenario(client, _api, _admin, listener):
        stream = client.start(WATCH)
        for _ in range(200):
            await client.send(stream, framed("WatchRequest", create_request={"key": b"k"}))
        for _ in range(200):
            await client.receive(stream, "WatchResponse")
        client.paused.add(stream)
        written = [(await client.call("Put", key=b"k", value=bytes(200))).header.revision for _ in range(10)]
        client.resume(stream)
        seen = {number: [] for number in range(200)}
        while any(len(revisions) < 10 for revisions in seen.values()):
            response = await client.receive(stream, "WatchResponse")
            seen[response.watch_id] += [
                MESSAGES["Event"].FromString(each).kv.mod_revision for each in response.events
            ]
        assert all(revisions == written for revisions in seen.values())
        assert 0 < len(pages) < 30
        assert not listener.gateway.service.watches._unsynced

    served(scenario)


def test_ping_is_answered_with_the_next_response_or_by_itself(served, monkeypatch):
    async def scenario(client, *_):
        replies = []
        handle = client._handle
        client._handle = lambda event: replies.append(type(event)) or handle(event)
        client.h2.ping(bytes(8))
        client.flush()
        await client.until(lambda: PingAckReceived in replies)

        monkeypatch.setattr(connection, "PING_REPLY_S", 3_600)
        client.h2.ping(bytes(8))
        await client.call("Put", key=b"k")
        assert replies.count(PingAckReceived) == 2

    served(scenario)


def test_gets_of_a_large_value_take_turns_and_delay_no_small_one(served):
    async def scenario(client, _api, _admin, listener):
        value = Random(1).randbytes(300_000)
        await client.call("Put", key=b"large", value=value)
        streams = send_together(client, TOKEN, *[get(b"large")] * 12)
        client.paused.update(streams)
        await client.until(lambda: any(client.data[each] for each in streams))
        assert await codes(client, TOKEN, get(b"small"), get(bytes(10_000))) == [OK] * 2
        unsent = [each for each in listener.connections[0]._calls.values() if each.output]
        assert len(unsent) == connection.MAX_LARGE
        for stream in streams:
            client.resume(stream)
        for stream in streams:
            assert (await client.receive(stream, "RangeResponse")).kvs[0].value == value

    served(scenario)


def test_audit_entry_of_an_admin_has_its_address(served, monkeypatch):
    async def scenario(client, api, *_):
        addresses = []
        monkeypatch.setattr(api.member.writes, "audit", lambda *entry: addresses.append(entry[1]))
        await client.call("DeleteRange", key=b"a", range_end=b"b")
        await client.call("DeleteRange", key=b"a", range_end=b"b", prev_kv=True)
        await call_ok(gateway_of(api), "/v3/kv/deleterange", {"key": text(b"a"), "range_end": text(b"b")})
        assert addresses == ["127.0.0.1", "127.0.0.1", "10.0.0.9"]

    served(scenario)
