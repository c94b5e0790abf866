"""Runs a function of a contract in a limited subprocess."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from importlib.util import find_spec
from typing import Any

import msgspec

from raftos.errors import UNDECODABLE, Conflict, InvalidInput, NotEnabled
from raftos.ledger import interpreter

WALL_S = 8.0


class Outcome(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a function returns. Without `state`, the state stays."""

    state: dict[str, Any] | None = None
    pay: dict[str, int] = {}


async def evaluate(source: str, function: str, context: dict[str, Any]) -> Outcome:
    """Raises Conflict if the script fails or exceeds a limit, InvalidInput, NotEnabled."""
    if find_spec("starlark") is None:
        raise NotEnabled(
            "this member cannot run contracts; install raftos with the extra `contracts` on all members"
        )
    request = msgspec.json.encode({"source": source, "function": function, "context": context})
    if (output := await asyncio.to_thread(_run, request)) is None:
        raise Conflict(
            f"the contract was stopped: it may use {interpreter.CPU_S} s of CPU and "
            f"{interpreter.MEMORY_BYTES >> 20} MiB of memory"
        )
    try:
        reply = msgspec.json.decode(output, type=dict[str, str])
        if "error" in reply:
            raise Conflict(f"the contract refused `{function}`: {reply['error']}")
        outcome: Outcome | None = msgspec.json.decode(reply["value"], type=Outcome | None)
    except UNDECODABLE as error:
        raise InvalidInput(
            f"`{function}` must return None, or a dict with `state` and `pay`: {error}"
        ) from None
    return outcome or Outcome()


def _run(request: bytes) -> bytes | None:
    command = (sys.executable, "-P", interpreter.__file__)
    try:
        return subprocess.check_output(
            command, input=request, stderr=subprocess.DEVNULL, env={}, cwd="/", timeout=WALL_S
        )
    except subprocess.SubprocessError:
        return None
