"""Makes threads take turns at the SDK's lazy imports.

Python locks a module before its package. So an import fails with a deadlock error if one thread imports a
package, which imports its own modules, while another thread imports one of those modules.
"""

from __future__ import annotations

import threading

from raftos.client import at_fork


class _ImportLock:
    def __init__(self) -> None:
        self._reset()
        at_fork.register(self, _ImportLock._reset)

    def _reset(self) -> None:
        self._lock = threading.RLock()

    def __enter__(self) -> None:
        self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()


IMPORT_LOCK = _ImportLock()
