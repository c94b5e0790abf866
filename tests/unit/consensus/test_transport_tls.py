"""Peer links over TLS: certificate checks, encryption, secret rotation and certificate renewal."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from itertools import pairwise

import pytest
import structlog

from raftos.security.certificates import Certificates
from raftos.security.tls import Links, trusting
from tests.unit.consensus.peers import NOWHERE, SECRET, Member, Run, started
from tests.unit.consensus.tcp_proxy import proxies

OWN = Certificates([SECRET])
FOREIGN = Certificates([b"another cluster's secret".ljust(32)])
FRAME = b"what only members shall read"


def member(
    name: str, peers: dict[str, str], tls: Links | None, secrets: Sequence[bytes] = (SECRET,)
) -> Member:
    return Member(name, peers, tls=tls, secrets=tuple(secrets))


@asynccontextmanager
async def meeting(b: Member, a_tls: Links | None, through: str = "") -> AsyncIterator[Member]:
    """Start b, and yield a member a that dials it, directly or at the address `through`."""
    async with started(b):
        a = member("a", {"b": through or b.transport.address}, a_tls)
        async with started(a):
            yield a


def without_verification(links: Links) -> Links:
    """Disable certificate verification on the TLS contexts, and return them."""
    for context in links:
        context.verify_mode = ssl.CERT_NONE
    return links


class Eavesdropper:
    """A man in the middle that terminates TLS with its own certificates, and relays and records the data."""

    def __init__(self, leads_to: str) -> None:
        self.leads_to = leads_to
        self.read = b""
        self.tasks: list[asyncio.Task[None]] = []

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, port = self.leads_to.split(":")
        own = without_verification(Certificates([b"an eavesdropper's".ljust(32)]).links)
        far_reader, far_writer = await asyncio.open_connection(host, int(port), ssl=own.dialling)
        for source, target in ((reader, far_writer), (far_reader, writer)):
            self.tasks.append(asyncio.create_task(self._pass_on(source, target)))

    async def _pass_on(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        try:
            while data := await source.read(65536):
                self.read += data
                target.write(data)
        except (OSError, asyncio.CancelledError):
            pass
        finally:
            target.transport.abort()


@pytest.mark.parametrize("defended", [True, False])
def test_man_in_the_middle_reads_nothing(run: Run, defended: bool) -> None:
    """Without certificate verification, relaying the handshake would expose every frame."""

    async def scenario() -> None:
        links = (
            Certificates([SECRET]).links if defended else without_verification(Certificates([SECRET]).links)
        )
        b = member("b", {"a": NOWHERE}, links)
        between = Eavesdropper("")
        server = await asyncio.start_server(
            between.accept,
            "127.0.0.1",
            0,
            ssl=without_verification(Certificates([b"e" * 32]).links).accepting,
        )
        host, port = server.sockets[0].getsockname()
        async with started(b):
            between.leads_to = b.transport.address
            a = member("a", {"b": f"{host}:{port}"}, links)
            async with started(a):
                if defended:
                    await asyncio.sleep(0.3)
                    assert a.links == b.links == []
                else:
                    await a.until_told(1)
                    a.send(FRAME)
                    await b.until(lambda: b.frames == [FRAME])
                assert (FRAME in between.read) is not defended
        for task in between.tasks:
            task.cancel()
        await asyncio.gather(*between.tasks)
        server.close()

    run(scenario())


@pytest.mark.parametrize("encrypted", [True, False])
def test_frames_are_encrypted_on_the_wire(run: Run, encrypted: bool) -> None:
    """As a control, the same proxy does see the frame without TLS."""

    async def scenario() -> None:
        links = OWN.links if encrypted else None
        async with proxies(1) as [proxy]:
            b = member("b", {"a": NOWHERE}, links)
            async with started(b):
                proxy.leads_to = b.transport.address
                a = member("a", {"b": proxy.address}, links)
                async with started(a):
                    await a.until_told(1)
                    a.send(FRAME)
                    await b.until(lambda: b.frames == [FRAME])
            assert (FRAME in proxy.carried) is not encrypted

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dialler", "acceptor", "reason"),
    [
        (FOREIGN.links, OWN.links, "its certificate was not issued by this cluster"),
        (Links(OWN.links.accepting, trusting(OWN.authorities_pem)), OWN.links, "it presented no certificate"),
        (None, OWN.links, "it does not use TLS"),
        (OWN.links, None, "it uses TLS and this member does not"),
    ],
    ids=["another cluster's", "none", "plain at TLS", "TLS at plain"],
)
def test_secret_without_a_valid_certificate_is_rejected(
    run: Run, dialler: Links | None, acceptor: Links | None, reason: str
) -> None:
    """The reason is logged once, by the side that detects it."""

    async def scenario() -> None:
        async with meeting(member("b", {"a": NOWHERE}, acceptor), dialler) as a:
            await asyncio.sleep(0.3)
            assert a.links == []

    with structlog.testing.capture_logs() as logs:
        run(scenario())
    reasons = [entry["reason"] for entry in logs]
    assert any(reason in each for each in reasons), reasons
    assert len(reasons) == len(set(reasons))


@pytest.mark.parametrize("off", [timedelta(days=-500), timedelta(days=500)], ids=["behind", "ahead"])
def test_wrong_clock_does_not_prevent_links(run: Run, off: timedelta) -> None:
    """With a clock that is far off, a member's certificate is expired or not yet valid."""
    wrong = Certificates([SECRET], clock=lambda: datetime.now(UTC) + off)

    async def scenario() -> None:
        async with meeting(member("b", {"a": NOWHERE}, OWN.links), wrong.links) as a:
            await a.until_told(1)
        async with meeting(member("b", {"a": NOWHERE}, wrong.links), OWN.links) as a:
            await a.until_told(1)

    run(scenario())


@pytest.mark.slow
def test_secret_is_rotated_in_three_rounds(run: Run) -> None:
    """Members one round apart can link in both directions; those in the first and last rounds cannot."""
    old, new = SECRET, b"new" * 11
    rounds = [(old,), (old, new), (new, old), (new,)]
    links = {secrets: Certificates(secrets).links for secrets in rounds}

    async def are_linked(one: tuple[bytes, ...], other: tuple[bytes, ...]) -> bool:
        b = member("b", {"a": NOWHERE}, links[other], other)
        async with started(b):
            a = member("a", {"b": b.transport.address}, links[one], one)
            async with started(a):
                try:
                    await a.until_told(1, within_s=0.5 if {one, other} == {rounds[0], rounds[-1]} else 5)
                except TimeoutError:
                    return False
                return True

    async def scenario() -> None:
        for earlier, later in pairwise(rounds):
            assert await are_linked(earlier, later)
            assert await are_linked(later, earlier)
        assert not await are_linked(rounds[0], rounds[-1])

    run(scenario())


def test_existing_link_survives_certificate_renewal(run: Run) -> None:
    """Existing links continue with the old certificate."""
    own = Certificates([SECRET])

    async def scenario() -> None:
        async with meeting(member("b", {"a": NOWHERE}, own.links), OWN.links) as a:
            await a.until_told(1)
            own.renew()
            assert a.send(FRAME)
            a.transport.drop_peer("b")
            await a.until_told(2)

    run(scenario())
