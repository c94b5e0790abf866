"""Describes a node's drain for `status`, `node` and `doctor`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftos_cli.common.follow import timestamp


def drain_text(drain: Mapping[str, Any]) -> str:
    """Return `drained`, with who began it, when, why and until when, as far as that is known."""
    text = "drained"
    if drain["by"]:
        text += f" by {drain['by']}"
    if drain["since_ms"]:
        text += f" at {timestamp(drain['since_ms'])}"
    if drain["deadline_ms"]:
        text += f", with the deadline {timestamp(drain['deadline_ms'])}"
    return f"{text}: {drain['reason']}" if drain["reason"] else text
