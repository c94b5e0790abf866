"""Checks that stored names are safe as local paths.

A stored name has no empty, `.` or `..` part, but Windows also treats backslashes, colons and device names
specially. File systems on Windows and macOS are assumed to ignore case, as they do by default.
"""

from __future__ import annotations

import os
import re
import sys
import unicodedata
from collections.abc import Collection
from pathlib import Path

_FORBIDDEN = re.compile(r'[\\:*?"<>|\x00-\x1f]')
_DEVICE = re.compile(r"(CON|PRN|AUX|NUL|CONIN\$|CONOUT\$|(COM|LPT)[0-9¹²³]) *(\..*)?", re.IGNORECASE)


class LocalNames:
    """The names that one download creates in a directory. Their parts are separated by slashes."""

    def __init__(self, platform: str = sys.platform, *, caseless: Collection[str] = ()) -> None:
        """`caseless` has the names below which a filesystem ignores case, on any platform."""
        self._caseless = sorted(caseless)
        self._platform = platform
        self._taken: dict[str, str] = {}
        self.has_limits = platform in {"win32", "darwin"} or bool(caseless)

    def key(self, name: str) -> str:
        """Return a name in the form in which this system compares it.

        Names with equal keys are the same local file.
        """
        if self._platform == "darwin":
            return unicodedata.normalize("NFD", name).casefold()
        if self._platform == "win32":
            return name.upper()
        for top in self._caseless:
            if name.startswith(f"{top}/"):
                return top + name.removeprefix(top).lower()
        return name

    def reserve(self, name: str) -> str | None:
        """Reserve a name and its parents, or return the reason why it cannot be stored."""
        if not self.has_limits:
            return None
        path = ""
        for part in name.removeprefix("/").split("/"):
            path += f"/{part}"
            if self._platform == "win32" and (problem := _windows_problem(part)):
                return problem
            if (other := self._taken.setdefault(self.key(path), path)) != path:
                return f"this system does not distinguish {path[1:]!r} from {other[1:]!r}"
        return None


def is_alias(path: Path) -> bool:
    """Whether a path leads to an entry whose name differs from it in case or Unicode form. Raises OSError."""
    name = path.name
    others = {name.swapcase(), unicodedata.normalize("NFC", name), unicodedata.normalize("NFD", name)} - {
        name
    }
    # The directory may be large, so it is listed only if the filesystem accepts another spelling.
    if not (os.path.lexists(path) and any(os.path.lexists(path.with_name(each)) for each in others)):
        return False
    return name not in os.listdir(path.parent)  # noqa: PTH208 - only the names are needed


def _windows_problem(part: str) -> str | None:
    """Return why Windows cannot store this part of a path, or None."""
    if found := _FORBIDDEN.search(part):
        return f"Windows does not allow {found[0]!r} in a name"
    if part.endswith((".", " ")):
        return "Windows does not allow a name to end with a period or a space"
    return f"{part!r} is a device on Windows" if _DEVICE.fullmatch(part) else None
