"""Fuzzing: random and corrupted input from unauthenticated clients yields errors, never faults.

`ATTACKS=20`, as `tox -e security` sets it, runs 20 times as many examples.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftos.api.cookies import BrowserLogins
from raftos.api.http import codec
from raftos.api.http.connection import Request
from raftos.api.http.responses import JSON, MSGPACK
from raftos.api.routes import batch
from raftos.errors import RaftosError
from raftos.member.auth.credentials import Credentials
from raftos.rpc.access import Enter, LogIn
from raftos.rpc.agents import Ended
from raftos.rpc.base import HOLDER
from raftos.scheduler.endings import ending_of
from raftos.security import keys
from raftos.security.jwt import Claims, Signer
from tests.unit.security.conftest import Served

TIMES = int(os.environ.get("ATTACKS", "1"))
pytestmark = pytest.mark.timeout(60 if TIMES == 1 else 600)

SECRET = bytes(range(32))
CREDENTIALS = Credentials([SECRET])
HALF, COOKIE = keys.halves(str(keys.mint(keys.PLAIN)))

VALID_CREDENTIALS = [
    str(keys.invitation(SECRET, keys.PLAIN, 1_000)),
    str(keys.mint(keys.PLAIN)),
    HALF,
    CREDENTIALS.code("admin", bytes(16)),
    Signer([SECRET]).sign(Claims(aud="", sub="", role="", sid="", iat=0, exp=0)),
]


def damaged(whole: st.SearchStrategy[bytes]) -> st.SearchStrategy[bytes]:
    """Return a strategy that replaces a random slice of a valid input with random bytes."""
    return st.builds(
        lambda sent, at, gone, new: sent[: at % (len(sent) + 1)] + new + sent[at % (len(sent) + 1) + gone :],
        whole,
        st.integers(0, 2_000),
        st.integers(0, 20),
        st.binary(max_size=40),
    )


TEXTS = st.text(max_size=80) | damaged(st.sampled_from([each.encode() for each in VALID_CREDENTIALS])).map(
    lambda raw: raw.decode("latin-1")
)


@settings(max_examples=50 * TIMES, deadline=None)
@given(TEXTS)
def test_arbitrary_text_is_not_a_credential(text: str) -> None:
    """The parsers must not raise either, because they run before authentication."""
    assert CREDENTIALS.identify(text) is not HOLDER
    assert CREDENTIALS.may_be_new(text) in {True, False}
    assert CREDENTIALS.read_code(text) is None or text in VALID_CREDENTIALS
    assert keys.whole(text, COOKIE) == "" or text.startswith("raftos_")
    assert keys.whole(HALF, text) == "" or len(text) == len(COOKIE)


HEADERS = st.dictionaries(
    st.sampled_from([b"authorization", b"cookie", b"host", b"sec-fetch-site", b"origin"]),
    TEXTS.map(lambda text: text.encode(errors="replace")),
)


@settings(max_examples=30 * TIMES, deadline=None)
@given(HEADERS)
def test_arbitrary_headers_cause_no_fault(headers: dict[bytes, bytes]) -> None:
    with suppress(RaftosError):
        BrowserLogins(tls=False).token_of(Request(headers=headers))


BODIES: list[Callable[[bytes], Any]] = [
    lambda raw: codec.typed(codec.decode_object(raw), LogIn),
    lambda raw: codec.typed(codec.decode_object(raw), Enter),
    lambda raw: codec.decode_msgpack(raw, LogIn),
    lambda raw: codec.decode_msgpack(raw, Enter),
    lambda raw: batch._read(raw, JSON),
    lambda raw: batch._read(raw, MSGPACK),
    lambda raw: codec.typed(codec.parameters(raw.decode("latin-1")), LogIn, from_text=True),
]


@pytest.mark.parametrize(
    "read",
    BODIES,
    ids=["json", "json code", "msgpack", "msgpack code", "batch", "msgpack batch", "parameters"],
)
@settings(max_examples=20 * TIMES, deadline=None)
@given(
    raw=st.binary(max_size=200)
    | damaged(st.sampled_from([b'{"user": "ann", "password": "x"}', b"\x82\xa4user\xa3ann\xa8password\xa1x"]))
)
@example(raw=b"[" * 100_000)
@example(raw=b"\x91" * 100_000)
@example(raw=b'{"user": "\\ud800", "password": "x"}')
def test_arbitrary_body_causes_no_fault(read: Callable[[bytes], Any], raw: bytes) -> None:
    with suppress(RaftosError):
        read(raw)


@settings(max_examples=30 * TIMES, deadline=None)
@given(st.text(max_size=100))
@example("[" * 60_000)
@example("[" * 200 + "]" * 200)
def test_arbitrary_task_result_is_stored_as_valid_json_or_dropped(result: str) -> None:
    """Any submitter controls this text, and every listing of tasks decodes it."""
    kept = ending_of("n1", Ended("1", 1, exit_code=0, result=result)).result
    msgspec.to_builtins(msgspec.json.decode(kept or b"null"))
    assert kept in {b"", result.encode()}


HOST = b" HTTP/1.1\r\nHost: HOST\r\n"
REQUESTS = st.sampled_from(
    [
        b"POST /v1/login"
        + HOST
        + b'Content-Type: application/json\r\nContent-Length: 13\r\n\r\n{"user": "a"}',
        b"GET /v1/kv/get?key=a%20b" + HOST + b"Authorization: Bearer x\r\n\r\n",
        b"POST /v1/batch" + HOST + b"Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
        b"GET /docs" + HOST + b"Expect: 100-continue\r\nAccept-Encoding: gzip\r\n\r\n",
    ]
)


@settings(max_examples=50 * TIMES, deadline=None)
@given(sent=st.binary(max_size=300) | damaged(REQUESTS))
@example(sent=b"GET /" + HOST + b"Content-Length: " + b"9" * 5_000 + b"\r\n\r\n")
@example(sent=b"GET /" + HOST + b"Content-Length: -1\r\n\r\n")
def test_arbitrary_bytes_never_get_a_500(served: Served, sent: bytes) -> None:
    with socket.create_connection(("127.0.0.1", served.port), timeout=10) as client:
        client.sendall(sent.replace(b"HOST", f"127.0.0.1:{served.port}".encode()))
        client.shutdown(socket.SHUT_WR)
        answer = b""
        with suppress(ConnectionError):
            # The server lingers for a second after its last response, so do not wait for EOF.
            while b"Connection: close" not in answer and (piece := client.recv(65536)):
                answer += piece
    assert b"500" not in re.findall(rb"HTTP/1.1 (\d+)", answer), answer
