"""The user's raftos directory: `RAFTOS_HOME`, or `raftos` in the XDG state directory."""

from __future__ import annotations

import os
from pathlib import Path


def home() -> Path:
    """Return the user's raftos directory, which may not exist yet."""
    if chosen := os.environ.get("RAFTOS_HOME"):
        return Path(chosen)
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "raftos"
