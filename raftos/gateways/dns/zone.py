"""Answers DNS queries for the zone `raftos.`, authoritatively and without recursion. No I/O.

| name                              | records                                |
|-----------------------------------|----------------------------------------|
| `NAME.service.raftos`             | A, AAAA, and SRV for the first port    |
| `_PORT._tcp.NAME.service.raftos`  | SRV for that port; `_udp` is the same  |
| `HEX.addr.raftos`                 | the address of an SRV target           |
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address

from dns import exception, flags, message, name, opcode, rcode, rdataclass, rdatatype, rrset
from dns.rdtypes.IN.A import A
from dns.rdtypes.IN.AAAA import AAAA
from dns.rdtypes.IN.SRV import SRV

from raftos.errors import NotFound, RaftosError
from raftos.state.domains.services import DNS_LABEL, DNS_ZONE, ServiceInstance

TTL_S = 1
HEADER_BYTES = 12
PLAIN_UDP_BYTES = 512
EDNS_UDP_BYTES = 1_232
TCP_BYTES = 65_535
MIN_RECORD_BYTES = 16
ZONE = name.from_text(DNS_ZONE)
_SOA = rrset.from_text(ZONE, TTL_S, "IN", "SOA", f"{ZONE} hostmaster.{ZONE} 1 3600 600 86400 {TTL_S}")
_NS = rrset.from_text(ZONE, TTL_S, "IN", "NS", str(ZONE))
_ADDRESS_TYPES = {4: rdatatype.A, 6: rdatatype.AAAA}

Find = Callable[[str], Sequence[ServiceInstance]]
"""The healthy instances of a service, nearest first. Raises NotFound, or another RaftosError."""


def respond(packet: bytes, find: Find, *, is_tcp: bool) -> bytes | None:
    """The response to a packet; None if it is not a query."""
    if len(packet) < HEADER_BYTES or int.from_bytes(packet[2:4]) & flags.QR:
        return None
    try:
        query = message.from_wire(packet)
    except (exception.DNSException, ValueError):
        return packet[:2] + (int(flags.QR) | rcode.FORMERR).to_bytes(2) + bytes(8)
    response = message.make_response(query, our_payload=EDNS_UDP_BYTES, pad=0)
    size_bytes = TCP_BYTES if is_tcp else min(max(query.payload, PLAIN_UDP_BYTES), EDNS_UDP_BYTES)
    response.set_rcode(_refusal(query) or _answer(response, find, size_bytes // MIN_RECORD_BYTES))
    return response.to_wire(max_size=size_bytes, prefer_truncation=True)


def _refusal(query: message.Message) -> rcode.Rcode:
    if query.opcode() != opcode.QUERY:
        return rcode.NOTIMP
    if query.edns > 0:
        return rcode.BADVERS
    if len(query.question) != 1:
        return rcode.FORMERR
    [question] = query.question
    is_ours = question.rdclass == rdataclass.IN and question.name.is_subdomain(ZONE)
    return (
        rcode.NOERROR
        if is_ours and question.rdtype not in {rdatatype.AXFR, rdatatype.IXFR}
        else rcode.REFUSED
    )


def _answer(response: message.Message, find: Find, max_records: int) -> rcode.Rcode:
    try:
        exists = _add_records(response, find, max_records)
    except NotFound:
        exists = False
    except RaftosError:
        return rcode.SERVFAIL
    response.flags |= flags.AA
    if not response.answer:
        response.authority.append(_SOA)
    return rcode.NOERROR if exists else rcode.NXDOMAIN


def _add_records(response: message.Message, find: Find, max_records: int) -> bool:
    """Returns whether the name exists. Each record is a set of its own, so that none is shuffled."""
    [question] = response.question
    addresses: list[IPv4Address | IPv6Address] = []
    endpoints: list[tuple[str, int | None]] = []
    match [label.lower().decode("latin-1") for label in question.name.relativize(ZONE).labels]:
        case [] if question.rdtype in {rdatatype.SOA, rdatatype.NS}:
            response.answer.append(_SOA if question.rdtype == rdatatype.SOA else _NS)
        case [] | ["service" | "addr"] | ["_tcp" | "_udp", _, "service"]:
            pass  # NXDOMAIN would deny all names below these (RFC 8020).
        case [digits, "addr"] if len(digits) in {8, 32} and not digits.strip("0123456789abcdef"):
            addresses = [ip_address(bytes.fromhex(digits))]
        case [service, "service"] if DNS_LABEL.fullmatch(service):
            endpoints = [(each.address, each.port) for each in find(service)]
            addresses = list(map(ip_address, dict(endpoints)))
        case [label, "_tcp" | "_udp", service, "service"] if label[0] == "_" and DNS_LABEL.fullmatch(service):
            # The one port of an external instance has no name.
            endpoints = [
                (each.address, each.ports.get(label[1:]) if each.node else each.port)
                for each in find(service)
            ]
        case _:
            return False
    if question.rdtype == rdatatype.SRV:
        _add_targets(response, [(address, port) for address, port in endpoints if port][:max_records])
    wanted = [each for each in addresses if question.rdtype in {_ADDRESS_TYPES[each.version], rdatatype.ANY}]
    response.answer += [_address_record(question.name, each) for each in wanted[:max_records]]
    return True


def _add_targets(response: message.Message, endpoints: list[tuple[str, int]]) -> None:
    targets = {}
    for address, port in endpoints:
        if address not in targets:
            targets[address] = name.from_text(f"{ip_address(address).packed.hex()}.addr", ZONE)
            response.additional.append(_address_record(targets[address], ip_address(address)))
        record = SRV(  # type: ignore[no-untyped-call]
            rdataclass.IN, rdatatype.SRV, priority=1, weight=1, port=port, target=targets[address]
        )
        response.answer.append(rrset.from_rdata(response.question[0].name, TTL_S, record))


def _address_record(owner: name.Name, address: IPv4Address | IPv6Address) -> rrset.RRset:
    kind = A if address.version == 4 else AAAA
    return rrset.from_rdata(owner, TTL_S, kind(rdataclass.IN, _ADDRESS_TYPES[address.version], str(address)))
