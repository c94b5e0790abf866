"""The gateway's windows, and the `:authority` of old etcd clients."""

import asyncio

import pytest
from h2.connection import H2Connection
from hpack import Encoder

from raftos.gateways.etcd.grpc import connection
from raftos.gateways.etcd.grpc.authority import AuthorityPatch
from tests.unit.gateways import test_etcd_grpc
from tests.unit.gateways.grpc_client import framed

served = test_etcd_grpc.served
INVALID = ["http://127.0.0.1:2379", "https://a.example:2379", "#initially=[127.0.0.1:2379]"]


def conversation(authority):
    h2 = H2Connection()
    h2.initiate_connection()
    for stream in (1, 3):
        h2.send_headers(
            stream, {":method": "POST", ":scheme": "http", ":path": "/a", ":authority": authority}.items()
        )
        h2.send_data(stream, Encoder().encode([(":authority", INVALID[0])]))
    return bytes(h2.data_to_send())


def patched(*pieces):
    patch = AuthorityPatch(connection.MAX_HEADER_BYTES)
    return b"".join(piece if patch.is_done else patch.feed(piece) for piece in pieces)


@pytest.mark.parametrize("authority", [*INVALID, "127.0.0.1:2379"])
def test_only_an_invalid_authority_changes_wherever_reads_split_the_input(authority):
    given = conversation(authority)
    expected = conversation("x" * len(authority) if authority in INVALID else authority)
    assert patched(*(given[at : at + 1] for at in range(len(given)))) == expected
    for at in range(len(given)):
        assert patched(given[:at], given[at:]) == expected


@pytest.mark.parametrize("authority", INVALID)
def test_calls_of_an_old_client_are_served(served, authority):
    async def scenario(_client, listener, _):
        old = await listener.connect()
        for _ in range(3):
            stream = old.start("KV/Range", **{":authority": authority})
            await old.send(stream, framed("RangeRequest", key=b"k"), end=True)
            assert (await old.ended(stream))[0] == 0

    served(scenario)


def test_old_client_is_served_after_its_authority_left_the_header_table(served):
    """Each call's timeout enters that table, as in Go, and evicts the oldest entry."""

    async def scenario(_client, listener, _):
        old = await listener.connect()
        for number in range(100):
            headers = {":authority": INVALID[2], "grpc-timeout": f"{30_000_000 + number}u"}
            stream = old.start("KV/Range", **headers)
            await old.send(stream, framed("RangeRequest", key=b"k"), end=True)
            assert (await old.ended(stream))[0] == 0

    served(scenario)


def test_only_an_authenticated_client_gets_a_large_window(served):
    async def scenario(_client, listener, _):
        client = await listener.connect()
        await client.send(stream := client.start("KV/Range", token="wrong"), framed("RangeRequest"), end=True)
        assert (await client.ended(stream))[0] != 0
        assert client.h2.outbound_flow_control_window <= connection.ANONYMOUS_WINDOW_BYTES
        await client.call("Range", key=b"k")
        assert client.h2.outbound_flow_control_window > connection.ANONYMOUS_WINDOW_BYTES

    served(scenario)


@pytest.mark.slow
def test_waiting_large_puts_do_not_block_the_running_ones(served):
    """Together, they hold more input than the window of a client without credentials."""

    async def scenario(_client, listener, _):
        async def put(number):
            stream = client.start("KV/Put", **{"grpc-timeout": "60S"})
            await client.send(
                stream, framed("PutRequest", key=b"%d" % number, value=bytes(150_000)), end=True
            )
            return (await client.ended(stream))[0]

        client = await listener.connect()
        assert await asyncio.gather(*map(put, range(150))) == [0] * 150

    served(scenario)
