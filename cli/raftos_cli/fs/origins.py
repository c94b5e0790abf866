"""The origin of a job's result as text."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from raftos_cli.common.follow import timestamp

if TYPE_CHECKING:
    from raftos.state.domains.files import ResultOrigin

_SHORT_DIGITS = 12
"""Of a hash in a table: enough to see that it differs."""


def _input_of(origin: ResultOrigin) -> str | None:
    if origin.input and origin.input_version:
        return f"{origin.input} (version {origin.input_version})"
    return origin.input


def origin_facts(origin: ResultOrigin | None) -> dict[str, str]:
    """Return the lines of `fs stat` for all that the caller may see of an origin."""
    if origin is None:
        return {}
    facts = {
        "made by": f"{origin.kind} {origin.name} of {origin.owner}, task {origin.task}",
        "made": timestamp(origin.time_ms),
        "command": origin.command and shlex.join(origin.command),
        "script": origin.script_sha256,
        "commit": origin.commit,
        "input": _input_of(origin),
        "item": None if origin.input else origin.item,
    }
    return {name: fact for name, fact in facts.items() if fact}


def origin_line(origin: ResultOrigin) -> str:
    """Return an origin as one cell of `fs log`."""
    parts = (
        f"{origin.kind} {origin.name}",
        origin.command and shlex.join(origin.command),
        origin.script_sha256 and f"script {origin.script_sha256[:_SHORT_DIGITS]}",
        _input_of(origin) or origin.item,
    )
    return "; ".join(part for part in parts if part)
