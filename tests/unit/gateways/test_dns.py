"""Answers of the DNS zone."""

import random

import pytest
from dns import flags, message, rcode

from raftos.errors import NotFound, NotReady
from raftos.gateways.dns.zone import respond
from raftos.state.domains.services import ServiceInstance


def instance(address, port):
    return ServiceInstance("1", address, port, {"http": port, "admin": 9}, "n1", "", "", 1, "healthy")


SERVICES = {
    "web": [
        instance("192.0.2.9", 80),
        instance("::1", 81),
        instance("192.0.2.1", 82),
        instance("192.0.2.9", 83),
    ],
    "one": [instance("192.0.2.1", 80)],
    "down": [],
    "large": [instance("192.0.2.1", port) for port in range(1, 501)],
}


def find(name):
    if name not in SERVICES:
        raise NotReady(name) if name == "broken" else NotFound(name)
    return SERVICES[name]


@pytest.mark.parametrize(
    ("question", "code", "records"),
    [
        ("WEB.Service.RAFTOS A", "NOERROR", ["192.0.2.9", "192.0.2.1"]),
        ("web.service.raftos AAAA", "NOERROR", ["::1"]),
        ("one.service.raftos SRV", "NOERROR", ["1 1 80 c0000201.addr.raftos."]),
        ("_admin._tcp.one.service.raftos SRV", "NOERROR", ["1 1 9 c0000201.addr.raftos."]),
        ("_other._tcp.one.service.raftos SRV", "NOERROR", []),
        ("c0000201.addr.raftos A", "NOERROR", ["192.0.2.1"]),
        ("c00x0201.addr.raftos A", "NXDOMAIN", []),
        ("down.service.raftos A", "NOERROR", []),
        ("service.raftos A", "NOERROR", []),
        ("missing.service.raftos A", "NXDOMAIN", []),
        ("broken.service.raftos A", "SERVFAIL", []),
        ("raftos NS", "NOERROR", ["raftos."]),
        ("other.test A", "REFUSED", []),
        ("raftos AXFR", "REFUSED", []),
    ],
)
def test_answer(question, code, records):
    packet = respond(message.make_query(*question.split()).to_wire(), find, is_tcp=False)
    response = message.from_wire(packet, one_rr_per_rrset=True)
    assert rcode.to_text(response.rcode()) == code
    assert [str(each[0]) for each in response.answer] == records


@pytest.mark.parametrize(("payload", "size_bytes"), [(None, 512), (4096, 1232)])
def test_long_answer_is_truncated_over_udp_and_whole_over_tcp(payload, size_bytes):
    query = message.make_query("large.service.raftos", "SRV", payload=payload).to_wire()
    short, whole = (respond(query, find, is_tcp=is_tcp) for is_tcp in (False, True))
    assert size_bytes - 50 < len(short) <= size_bytes
    assert message.from_wire(short).flags & flags.TC
    assert [each.port for each in message.from_wire(whole).answer[0]] == list(range(1, 501))
    assert respond(short, find, is_tcp=False) is None


def test_srv_target_is_not_compressed():
    """RFC 2782 forbids it, and some clients reject it."""
    query = message.make_query("one.service.raftos", "SRV").to_wire()
    assert b"\x08c0000201\x04addr\x06raftos\0" in respond(query, find, is_tcp=False)


@pytest.mark.slow
def test_damaged_query_gets_a_response_or_is_dropped():
    rng, query = random.Random(1), message.make_query("web.service.raftos", "SRV", use_edns=0, id=7).to_wire()
    for _ in range(1000):
        packet = bytearray(query)
        packet[rng.randrange(2, len(packet))] = rng.randrange(256)
        response = respond(bytes(packet), find, is_tcp=False)
        assert response is None if packet[2] >= 128 else response[:2] == query[:2]
