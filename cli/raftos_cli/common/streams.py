"""Copies the output of remote commands to the local stdout and stderr."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftos.rpc.machines import Piece

FAILED = 125
"""The exit code when a remote command never ran, its result is unknown, or its output is incomplete."""


def write_piece(piece: Piece) -> None:
    """Write and flush remote output to the matching local stream. Report lost output on stderr."""
    if piece.stream == "gap":
        sys.stderr.write(f"\n[{piece.missing_bytes or 'any further'} bytes were not kept]\n")
        sys.stderr.flush()
        return
    stream = sys.stdout if piece.stream == "stdout" else sys.stderr
    stream.flush()
    stream.buffer.write(piece.data)
    stream.buffer.flush()
