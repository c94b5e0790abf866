"""TLS contexts: which side presents a certificate, and what the other side verifies.

| connection            | certificate from | verification                                    | version  |
|-----------------------|------------------|-------------------------------------------------|----------|
| member to member      | both sides       | signed by the cluster's CA                      | 1.3      |
| raftos client to API  | the member       | the same; the client then sends its credential  | 1.3      |
| other clients to API  | the member       | up to the client: names, dates                  | from 1.2 |

raftos ignores certificate dates, so that a wrong clock cannot break a connection. This is safe because a
certificate's key lives only in the process that made it, and grants no more than the secret. It also ignores
names, because the CA signs only members. Neither holds for any other CA.
"""

from __future__ import annotations

import hashlib
import ssl
from typing import NamedTuple

_IGNORE_DATES = ssl.VerifyFlags(0x200000)
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which Python does not expose."""
_CLUSTER_PROTOCOL = "raftos-cluster"
"""The ALPN name that asks for the cluster's certificate. The SNI stays, because proxies route by it."""
_FAILURE_REASONS = {
    "CERTIFICATE_VERIFY_FAILED": "its certificate was not issued by this cluster",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it presented no certificate",
    "WRONG_VERSION_NUMBER": "it does not use TLS",
    "HTTP_REQUEST": "it does not use TLS",
    "TLSV1_ALERT_UNKNOWN_CA": "it trusts a different cluster CA",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "it requires a client certificate, as the peer port does",
}


class Links(NamedTuple):
    """The server and client TLS contexts for connections between members."""

    accepting: ssl.SSLContext
    dialling: ssl.SSLContext


def trusting(authority_pem: str) -> ssl.SSLContext:
    """Return a client context that trusts the CA certificates in `authority_pem`."""
    return _trust(_cluster_client(_authority_protocol(authority_pem)), authority_pem)


def unverified() -> ssl.SSLContext:
    """Return a client context without verification. Use it only to fetch a CA certificate, never for
    secrets.
    """
    context = _cluster_client()
    context.verify_mode = ssl.CERT_NONE
    return context


def _cluster_client(*protocols: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.set_alpn_protocols(["http/1.1", _CLUSTER_PROTOCOL, *protocols])
    return context


def asks_for_cluster_certificate(client_hello: bytes) -> bool:
    """Search the raw message for our ALPN name, which `ssl` shows only after the certificate is chosen."""
    return b"http/1.1" + bytes([len(_CLUSTER_PROTOCOL)]) + _CLUSTER_PROTOCOL.encode() in client_hello


def asks_for_authority(client_hello: bytes, authority_pem: str) -> bool:
    """Whether a raftos client has named this CA as the only one that it trusts."""
    return _authority_protocol(authority_pem).encode() in client_hello


def _authority_protocol(authority_pem: str) -> str:
    digest = hashlib.sha256("".join(authority_pem.split()).encode())
    return f"raftos-ca-{digest.hexdigest()[:16]}"


def accepting(authority_pem: str) -> ssl.SSLContext:
    """Return the server context for the peer port, which requires a client certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_REQUIRED
    context.num_tickets = 0
    return _trust(context, authority_pem)


def serving() -> ssl.SSLContext:
    """Return the API's server context. It requests no client certificate, since clients send tokens."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.num_tickets = 0
    return context


def serving_etcd(client_authorities_pem: str) -> ssl.SSLContext:
    """Return the etcd listener's server context. With CAs, it accepts client certificates from them."""
    context = serving()
    context.set_alpn_protocols(["http/1.1", "h2"])  # JSON clients that offer both stay on HTTP/1.1.
    if client_authorities_pem:
        context.verify_mode = ssl.CERT_OPTIONAL
        context.load_verify_locations(cadata=client_authorities_pem)
    return context


def _trust(context: ssl.SSLContext, authority_pem: str) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_flags |= _IGNORE_DATES
    context.load_verify_locations(cadata=authority_pem)
    return context


def failure_reason(error: ssl.SSLError) -> str:
    """Return a short, stable description of a TLS failure, in which "it" is the remote side."""
    reason = error.reason or "the connection was interrupted"
    return _FAILURE_REASONS.get(reason, f"TLS failed: {reason.lower().replace('_', ' ')}")
