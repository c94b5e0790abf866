"""The contexts for TLS: who shows a certificate, and what the other side checks.

| connection       | shown by          | looked at                                    | version  |
|------------------|-------------------|----------------------------------------------|----------|
| member to member | both              | the other is signed by the cluster's authority | 1.3    |
| client to API    | the member        | the same; the client proves itself within    | 1.3      |
| others to API    | the member        | as they like: names, dates                   | from 1.2 |

Our own do not look at dates. No wrong clock can cut a link without TLS, and none shall with it; a certificate
lives as long as the process that made it, and is worth no more than the secret. Nor do they look at names:
the authority signs members alone.
"""

from __future__ import annotations

import ssl
from typing import NamedTuple

_IGNORE_DATES = ssl.VerifyFlags(0x200000)
"""X509_V_FLAG_NO_CHECK_TIME of OpenSSL, which Python has no name for."""
_SENTENCES = {
    "CERTIFICATE_VERIFY_FAILED": "its certificate was not issued by this cluster",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it presented no certificate",
    "WRONG_VERSION_NUMBER": "it does not use TLS",
    "HTTP_REQUEST": "it does not use TLS",
    "TLSV1_ALERT_UNKNOWN_CA": "it trusts a different cluster CA",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "it requires a client certificate, as the peer port does",
}


class Links(NamedTuple):
    """The two ends of a link between members."""

    accepting: ssl.SSLContext
    dialling: ssl.SSLContext


def trusting(authority_pem: str) -> ssl.SSLContext:
    """For whoever connects and knows the cluster by this certificate, or by several in one text."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    return _believing(context, authority_pem)


def believing_anybody() -> ssl.SSLContext:
    """For asking who is there, and nothing else: it may be an impostor."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def accepting(authority_pem: str) -> ssl.SSLContext:
    """For the port for peers: whoever connects shows a certificate as well."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_REQUIRED
    context.num_tickets = 0
    return _believing(context, authority_pem)


def serving() -> ssl.SSLContext:
    """For the API, where a credential says who asks."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.num_tickets = 0
    return context


def _believing(context: ssl.SSLContext, authority_pem: str) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_flags |= _IGNORE_DATES
    context.load_verify_locations(cadata=authority_pem)
    return context


def why(error: ssl.SSLError) -> str:
    """Why there was no TLS, as a few words about "it" that are the same every time."""
    reason = error.reason or "the connection was interrupted"
    return _SENTENCES.get(reason, f"TLS failed: {reason.lower().replace('_', ' ')}")
