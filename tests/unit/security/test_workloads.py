"""Certificates of services: who accepts them, and when they are renewed."""

import asyncio
import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest

from raftos.client.services.identity import renewed
from raftos.rpc.services import WorkloadCertificate
from raftos.security import tls
from raftos.security.certificates import Certificates, WorkloadAuthority, load_chain

SECRET, HOST = bytes(32), "web.service.raftos"


def issued(host=HOST, age_h=0, current=None, secret=SECRET):
    authority, now = WorkloadAuthority(secret), datetime.now(UTC) - timedelta(hours=age_h)

    async def sign(key):
        return WorkloadCertificate(authority.issue(key, "spiffe://c/service/web", host, now), authority.pem)

    return asyncio.run(renewed(current, sign))


def presenting(context, identity):
    load_chain(context, identity.key + identity.certificate)
    return context


def handshake(client, server):
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [client.wrap_bio(down, up, server_hostname=HOST), server.wrap_bio(up, down, server_side=True)]
    for end in ends * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return ends[1].getpeercert()


def test_service_is_accepted_by_services_but_not_as_a_member():
    member, web = Certificates([SECRET]), issued()
    server, client = presenting(tls.accepting(web.roots), web), issued(None).client_context()
    client.verify_flags |= ssl.VERIFY_X509_STRICT
    assert handshake(client, server)["subjectAltName"] == (("URI", "spiffe://c/service/web"),)
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(presenting(tls.trusting(member.authorities_pem), web), member.links.accepting)
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(tls.trusting(member.authorities_pem), presenting(tls.serving(), web))


@pytest.mark.parametrize("options", [{"host": "x" * 63 + ".service.raftos"}, {"host": None}, {"age_h": 25}])
def test_client_rejects_a_wrong_or_expired_server(options):
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(issued().client_context(), presenting(tls.serving(), issued(**options)))


def test_new_root_renews_early_and_keeps_the_key():
    first = issued()
    assert issued(current=first) is first
    second = issued(current=first, secret=b"x" * 32)
    assert second.key == first.key
    assert second.roots != first.roots
