"""Installs `raftos-checkpoint` for one attempt, and answers its calls one at a time."""

from __future__ import annotations

import os
import select
import shlex
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from raftos.launcher import request
from raftos.launcher.api import JobError

Store = Callable[[Callable[[], bool]], None]
"""Stores a checkpoint, unless its argument says that the caller has gone. Raises JobError, OSError."""

_MAIN = (
    "import sys; sys.path.append(sys.argv[1]); from raftos.launcher.request import main; "
    "sys.exit(main(sys.argv[2], sys.argv[3:]))"
)


def serve(directory: Path, store: Store) -> None:
    """Create `directory` with the command in it, and answer calls until the launcher exits."""
    directory.mkdir(mode=0o700)
    words = (sys.executable, "-IS", "-c", _MAIN, str(Path(__file__).parents[2]), str(directory))
    script = directory / request.NAME
    script.write_bytes(os.fsencode(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n'))
    script.chmod(0o755)
    listener = socket.socket(socket.AF_UNIX)
    descriptor = os.open(directory, os.O_PATH)
    try:  # The whole path may be too long for a socket's address.
        listener.bind(f"/proc/self/fd/{descriptor}/{request.SOCKET}")
    finally:
        os.close(descriptor)
    listener.listen()
    threading.Thread(target=_answer_calls, args=(listener, store), daemon=True).start()


def _answer_calls(listener: socket.socket, store: Store) -> None:
    with listener:  # If this thread dies, calls fail instead of waiting.
        while True:
            with listener.accept()[0] as caller:
                answer = request.STORED
                try:
                    store(partial(_has_gone, caller))
                except (JobError, OSError) as error:
                    answer = str(error).encode(errors="backslashreplace")
                with suppress(ConnectionError):
                    caller.sendall(answer)


def _has_gone(caller: socket.socket) -> bool:
    """A caller sends nothing, so its connection is readable only once it has ended."""
    poller = select.poll()
    poller.register(caller, select.POLLIN)
    return bool(poller.poll(0))
