"""The working directory of a task or a remote command."""

from __future__ import annotations

from pathlib import Path

from raftos.common.portable import IS_WINDOWS
from raftos.errors import InvalidInput


def absolute_cwd(cwd: str | None) -> str | None:
    """Make `cwd` absolute on the client; a node would resolve it against its own state directory."""
    if cwd and IS_WINDOWS:
        if not cwd.startswith("/"):
            raise InvalidInput(f"the working directory {cwd!r} must be an absolute path on the Linux node")
        return cwd
    return cwd and str(Path(cwd).absolute())
