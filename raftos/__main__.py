"""`python -m raftos --config FILE` runs one member.

The slow imports happen inside `main`, so that Ctrl-C during them also exits with 130 and no traceback.
"""

from __future__ import annotations

import faulthandler
import gc
import os
import signal
import sys

from raftos.common.system import describe_missing_module, limit_malloc_arenas, map_large_blocks


def main() -> int:
    try:
        if sys.argv[1:3] == ["snapshot", "inspect"]:  # Verifying a snapshot works on every operating system.
            from raftos.node import offline

            return offline.main(sys.argv[1:])
        if sys.platform != "linux":
            sys.stderr.write("raftos: a member or agent needs Linux; only the CLI and the SDK run here\n")
            return 2
        if sys.argv[1:2] not in (["snapshot"], ["recover"]):
            _ignore_hangup_without_terminal()
        faulthandler.enable(2)  # A crash in native code would otherwise leave nothing in the log.
        # libuv resolves names on half of these threads, by default two. Then two names whose lookups hang
        # would block all others, even those in /etc/hosts.
        os.environ.setdefault("UV_THREADPOOL_SIZE", "32")
        # structlog imports rich if it can, for tracebacks that the daemon never prints. That costs 5 MiB.
        sys.modules.setdefault("rich", None)  # type: ignore[arg-type]
        limit_malloc_arenas()
        map_large_blocks()
        gc.disable()  # Imports create almost no garbage, so collecting during them only slows startup.
        from raftos.node.main import main as run

        gc.freeze()
        gc.enable()
        return run()
    except KeyboardInterrupt:
        return 130
    except ModuleNotFoundError as error:
        if (message := describe_missing_module(error)) is None:
            raise
        sys.stderr.write(f"raftos: {message}\n")
        return 1


def _ignore_hangup_without_terminal() -> None:
    """Let a daemon outlast the SIGHUP of a certificate's renewal hook. It reloads those files anyway."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        # Unlike a handler, this also holds while a repaired member executes itself again.
        signal.signal(signal.SIGHUP, signal.SIG_IGN)


if __name__ == "__main__":
    sys.exit(main())
