"""Where everything a user keeps lives: `RAFTOS_HOME`, or the place that the XDG base directories name."""

from __future__ import annotations

import os
from pathlib import Path


def home() -> Path:
    """The folder; it need not exist."""
    if chosen := os.environ.get("RAFTOS_HOME"):
        return Path(chosen)
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "raftos"
