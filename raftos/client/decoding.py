"""Makes the first use of a type safe when several threads decode it."""

from __future__ import annotations

import threading
from typing import TypeVar

import msgspec

WAIT_S = 5.0
"""The lock's owner may never return: it can be in a signal handler, or in the parent of a forked process."""

Kind = TypeVar("Kind")

_lock = threading.Lock()
_prepared: set[object] = set()


def prepared(kind: Kind) -> Kind:
    """Msgspec caches a struct's description before it is complete, and crashes if another thread uses it."""
    if kind not in _prepared:
        is_locked = _lock.acquire(timeout=WAIT_S)
        try:
            msgspec.msgpack.Decoder(kind)
            _prepared.add(kind)
        finally:
            if is_locked:
                _lock.release()
    return kind
