"""A fast path for `raftos kv get KEY` that avoids slow imports.

Importing the CLI and the client takes ten times as long as the read. Reads are safe to repeat, so every other
case falls back to the full CLI: options, a cluster set in the environment, TLS, an unresponsive member or any
error.
"""

from __future__ import annotations

import json
import os
import socket
import sys
from base64 import b64decode
from collections.abc import Sequence

from raftos.common.home import home

TIMEOUT_S = 1.0
PLAIN = "http://"
DISABLING_VARIABLES = (
    "RAFTOS_DEV_ENDPOINTS",
    "RAFTOS_ENDPOINTS",
    "RAFTOS_TOKEN",
    "RAFTOS_TOKEN_FILE",
    "RAFTOS_SECRET_FILE",
    "_RAFTOS_COMPLETE",
)


def try_fast_get(arguments: Sequence[str]) -> bool:
    """Try the fast path and return whether it printed the value. If not, the full CLI must run."""
    match arguments:
        case ["kv", "get", key] if _is_plain(key) and not any(map(os.environ.get, DISABLING_VARIABLES)):
            try:
                sys.stdout.buffer.write(_value_of(key) + b"\n")
                sys.stdout.flush()
            except (OSError, ValueError, LookupError, TypeError, AttributeError):
                return False
            return True
    return False


def _is_plain(key: str) -> bool:
    """Return whether the full CLI takes this word as a key too, and not as an option or a mistake."""
    return key[:1].isalnum() or key.startswith(("/", ".", "_"))


def _value_of(key: str) -> bytes:
    """Read a key with one plain HTTP request to the context's first member. Any failure raises."""
    known = json.loads((home() / "contexts.json").read_bytes())
    context = known["contexts"][os.environ.get("RAFTOS_CONTEXT") or known["current"]]
    endpoint = context["endpoints"][0]
    if not endpoint.startswith(PLAIN):
        raise ValueError(endpoint)
    host, _, port = endpoint.removeprefix(PLAIN).rpartition(":")
    quoted = "".join(f"%{byte:02X}" for byte in key.encode())
    request = (
        f"GET /v1/kv/get?key={quoted} HTTP/1.1\r\nHost: {host}:{port}\r\n"
        f"Authorization: Bearer {context['token']}\r\nConnection: close\r\n\r\n"
    )
    with socket.create_connection((host.strip("[]"), int(port)), TIMEOUT_S) as member:
        member.sendall(request.encode("ascii"))
        with member.makefile("rb") as response:
            head, _, body = response.read().partition(b"\r\n\r\n")
    if not head.startswith(b"HTTP/1.1 200 "):
        raise ValueError(head)
    item = json.loads(body)
    return item["value"].encode() if "value" in item else b64decode(item["value_base64"])
