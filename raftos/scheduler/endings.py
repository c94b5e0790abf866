"""Validates and classifies the outcomes that agents report, before they enter the log."""

from __future__ import annotations

from typing import Any

import msgspec

from raftos.common.limits import MAX_RESULT_BYTES
from raftos.errors import UNDECODABLE
from raftos.rpc.agents import Ended
from raftos.state.domains.tasks import RESULT_DROPPED, Ending, task_of
from raftos.state.domains.tasks.causes import classify

MAX_DEPTH = 100
MAX_REASON_CHARACTERS = 1_000


def ending_of(node: str, ended: Ended) -> Ending:
    """Convert an agent's report of an ended attempt for the log, dropping an invalid result with a reason."""
    reason = ended.reason[:MAX_REASON_CHARACTERS]
    result = ended.result.encode()
    if len(result) > MAX_RESULT_BYTES:
        result = b""
        reason = f"{RESULT_DROPPED}: it is larger than {MAX_RESULT_BYTES} bytes"
    elif result:
        try:
            is_flat = _is_flat(msgspec.json.decode(result), MAX_DEPTH)
        except UNDECODABLE:
            is_flat = False
        if not is_flat:
            result = b""
            reason = f"{RESULT_DROPPED}: it is not JSON, or nested more than {MAX_DEPTH} times"
    return Ending(
        node=node,
        task=task_of(ended.task),
        attempt=ended.attempt,
        exit_code=ended.exit_code,
        reason=reason,
        result=result,
        usage=ended.usage,
        started=ended.started,
        cause=classify(ended.exit_code, reason),
    )


def _is_flat(value: Any, depth: int) -> bool:
    """Whether a value is nested at most `depth` levels; deeper nesting could break its readers."""
    if not isinstance(value, dict | list):
        return True
    children = value.values() if isinstance(value, dict) else value
    return depth > 0 and all(_is_flat(child, depth - 1) for child in children)
