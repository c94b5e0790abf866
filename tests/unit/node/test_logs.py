"""The daemon's log."""

from __future__ import annotations

import sys

import pytest

from raftos.node import logs


def test_terminal_traceback_omits_local_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    """Local variables may hold tokens and passwords."""
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True, raising=False)
    try:
        _log_in("not for logs".replace(" ", "-"))
    except ValueError:
        [render] = logs._renderers()
        shown = str(render(None, "error", {"event": "a bug", "exc_info": True}))
    assert "ValueError" in shown
    assert "not-for-logs" not in shown


def _log_in(password: str) -> None:
    raise ValueError(f"a password has more than {len(password)} letters")
