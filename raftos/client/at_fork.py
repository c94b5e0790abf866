"""Resets clients in a forked child, such as a worker of a preforking web server.

Threads, event loops and connections stay in the parent. What stands on them forgets them in the child, and
makes its own with the next call: to the application nothing has happened. Two things do stay behind. A lock
is held by the parent alone, and is lost in the child; a follower that has begun is refused there, because
nobody can say which items the other process has taken out of it.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

Each = TypeVar("Each")

_listeners: WeakKeyDictionary[object, Callable[[Any], None]] = WeakKeyDictionary()


def tell(each: Each, forked: Callable[[Each], None]) -> None:
    """Call `forked(each)` in every child that is forked from now on, where no other thread runs yet.

    It does not keep the object alive.
    """
    _listeners[each] = forked


def _tell_all() -> None:
    for each, forked in list(_listeners.items()):
        forked(each)


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_tell_all)


def let_go(epoll: int) -> None:
    """Close a child's copies of what an event loop of its parent has open; `epoll` is the loop's descriptor.

    A connection ends only when both processes have closed it: a member would go on telling events to a parent
    that has left. The numbers then lead nowhere, so that what is left of the loop can touch nothing that is
    opened later.
    """
    lines = Path(f"/proc/self/fdinfo/{epoll}").read_text(encoding="ascii").splitlines()
    watched = [int(line.split()[1]) for line in lines if line.startswith("tfd:")]
    nowhere = os.open(os.devnull, os.O_RDWR)
    for descriptor in (*watched, epoll):
        os.dup2(nowhere, descriptor, inheritable=False)
    os.close(nowhere)
