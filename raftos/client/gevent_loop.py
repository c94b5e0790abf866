"""The blocking client's event loop under gevent. raftos does not depend on it, so functions import it.

The loop runs in a greenlet, because gevent's locks and queues would hang a real thread. Python stores the
running loop for each real thread, so other greenlets would see it, and Django would reject their queries.
"""

from __future__ import annotations

import asyncio
import selectors
import sys
from collections.abc import Callable
from typing import Any, NamedTuple, cast
from weakref import WeakKeyDictionary, WeakSet

from raftos.client import at_fork


class GeventLoop(asyncio.SelectorEventLoop):
    """A loop that waits in gevent's hub, and that other greenlets do not see."""

    def __init__(self) -> None:
        from gevent.selectors import GeventSelector

        self._hub_selector: selectors.BaseSelector = GeventSelector()
        self._is_abandoned = False
        super().__init__(self._hub_selector)
        at_fork.register(self, GeventLoop._forked)

    def serve(self) -> None:
        """Run in this greenlet until `stop`."""
        import gevent

        _isolate_current_greenlet()
        while True:
            try:
                return self.run_forever()
            except (KeyboardInterrupt, SystemExit) as error:
                # A signal's handler runs in any greenlet. The main one must get this, and may use the client.
                gevent.get_hub().handle_system_error(type(error), error)

    def _forked(self) -> None:
        """Leave the connections to the parent. Unlike a thread, the loop's greenlet survives a fork."""
        self._is_abandoned = True
        descriptors = list(self._hub_selector.get_map() or ())
        for descriptor in descriptors:
            self._hub_selector.unregister(descriptor)
        at_fork.redirect_to_null(cast("list[int]", descriptors))

    def _process_events(self, event_list: object) -> None:
        """Handle the result of a wait, or in a forked child, suspend this greenlet permanently."""
        if self._is_abandoned:
            import gevent

            # An exception would run the cleanup of the parent's tasks, as would their collection.
            _abandoned.append(gevent.getcurrent())
            gevent.get_hub().switch()
        super()._process_events(event_list)  # type: ignore[misc]


class _ThreadState(NamedTuple):
    """What asyncio stores for each real thread."""

    loop: asyncio.AbstractEventLoop | None = None
    generator_hooks: tuple[Any, ...] = (None, None)


_abandoned: list[object] = []
_inactive_states: WeakKeyDictionary[object, _ThreadState] = WeakKeyDictionary()
"""For a loop's greenlet, its own state while it waits, and that of all others while it runs."""
_traced_hubs: WeakSet[object] = WeakSet()


def _isolate_current_greenlet() -> None:
    import gevent
    import greenlet

    _inactive_states[greenlet.getcurrent()] = _exchange(_ThreadState())
    hub = gevent.get_hub()
    if hub not in _traced_hubs:
        _traced_hubs.add(hub)
        greenlet.settrace(_tracer(greenlet.gettrace()))


def _tracer(previous: Callable[[str, Any], object] | None) -> Callable[[str, Any], None]:
    def trace(event: str, origin_and_target: Any) -> None:
        for each in origin_and_target:
            if each in _inactive_states:
                _inactive_states[each] = _exchange(_inactive_states[each])
        if previous is not None:
            previous(event, origin_and_target)

    return trace


def _exchange(state: _ThreadState) -> _ThreadState:
    """Give the real thread this state, and return the one that it had."""
    previous = _ThreadState(asyncio._get_running_loop(), sys.get_asyncgen_hooks())  # noqa: SLF001
    asyncio._set_running_loop(state.loop)  # noqa: SLF001
    sys.set_asyncgen_hooks(*state.generator_hooks)
    return previous
