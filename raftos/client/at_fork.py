"""Resets clients in a forked child, such as a worker of a preforking web server.

Threads, event loops and connections stay with the parent. In the child, a client drops them and creates new
ones on its next call, transparently to the application. There are two exceptions. A held lock belongs to the
parent and counts as lost in the child. A stream that has started cannot be read in the child, because it is
unknown which items the other process has consumed.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

Each = TypeVar("Each")

_listeners: WeakKeyDictionary[object, Callable[[Any], None]] = WeakKeyDictionary()


def register(each: Each, forked: Callable[[Each], None]) -> None:
    """Register `forked(each)` to run in every future child process, before any other thread starts there.

    Only a weak reference to `each` is retained.
    """
    _listeners[each] = forked


def _notify_listeners() -> None:
    for each, forked in list(_listeners.items()):
        forked(each)


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_notify_listeners)


def close_inherited(epoll: int) -> None:
    """In a forked child, close the descriptors of the parent's event loop; `epoll` is the loop's descriptor.

    A connection stays open until both processes close it, so a member would otherwise keep streaming events
    after the parent disconnects.
    """
    lines = Path(f"/proc/self/fdinfo/{epoll}").read_text(encoding="ascii").splitlines()
    watched = [int(line.split()[1]) for line in lines if line.startswith("tfd:")]
    redirect_to_null([*watched, epoll])


def redirect_to_null(descriptors: Iterable[int]) -> None:
    """Close descriptors without freeing them, so that an inherited loop cannot touch files opened later."""
    devnull = os.open(os.devnull, os.O_RDWR)
    for descriptor in descriptors:
        os.dup2(devnull, descriptor, inheritable=False)
    os.close(devnull)
