"""`raftos-checkpoint`: asks the job's launcher to store a checkpoint, and waits for its answer.

It imports as little as it can, because a job may run it at every step.
"""

from __future__ import annotations

import _socket
import os
import sys

NAME = "raftos-checkpoint"
SOCKET = "checkpoint.socket"
STORED = b"stored"
"""Any other answer says why nothing was stored."""
USAGE = f"Usage: {NAME}\n\nStore $RAFTOS_CHECKPOINT and $RAFTOS_OUTPUT for this job's next attempt.\n"


def main(directory: str, arguments: list[str]) -> int:
    if arguments:
        sys.stderr.write(USAGE)
        return 0 if arguments == ["--help"] else 2
    answer = b""
    try:
        os.chdir(directory)  # The whole path may be too long for a socket's address.
        connection = _socket.socket(_socket.AF_UNIX)
        connection.connect(SOCKET)
        while part := connection.recv(1 << 16):  # Each of the launcher's waits has a deadline.
            answer += part
    except (OSError, KeyboardInterrupt):
        answer = b""
    if answer == STORED:
        return 0
    cause = answer.decode() or "the attempt is ending"
    sys.stderr.write(f"{NAME}: cannot store the checkpoint: {cause}\n")
    return 1
