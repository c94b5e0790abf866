"""Compares this program's code with the checksums that an instance stores."""

from __future__ import annotations

import logging

from raftos.client.replicated.checksum import ALGORITHM
from raftos.client.replicated.schema import Schema
from raftos.errors import Conflict
from raftos.state.domains.replicated import CodeChecksum, StoredChecksum

EQUIVALENT = "__equivalent_checksums__"
"""The class attribute that lists checksums with the same behaviour. 0.9.0 ignores such a name."""

_log = logging.getLogger("raftos.replicated")


class CodeGuard:
    """Checks the code of one open instance, and logs each warning once."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._warnings: set[str] = set()

    def check(self, schema: Schema, stored: StoredChecksum) -> None:
        """Raise Conflict if this program has other code for that version. Warn if that is not enforced."""
        current = schema.checksum
        if current is None or current.value == stored.checksum.value:
            return
        if not stored.checksum.value.startswith(f"{ALGORITHM}:"):
            self._warn(
                f"the instance {self._name!r} has a newer kind of checksum, so this program is not checked"
            )
            return
        equivalent = getattr(schema.cls, EQUIVALENT, None) or ()
        if stored.checksum.value in equivalent and current.value in equivalent:
            return
        message = self._describe(schema, stored.checksum, current)
        if stored.is_enforced:
            raise Conflict(message)
        self._warn(f"{message}. The instance is not protected until its next upgrade")

    def _describe(self, schema: Schema, stored: CodeChecksum, current: CodeChecksum) -> str:
        names = sorted(stored.parts.keys() | current.parts.keys())
        changed = [name for name in names if stored.parts.get(name) != current.parts.get(name)]
        return (
            f"{schema.cls.__name__} has other code than version {schema.version} of {self._name!r} "
            f"(changed: {', '.join(changed) or 'unknown'}), so past calls could get other results. "
            "For a change of behaviour, restore the old code, and add a class with "
            f"`version={schema.version + 1}` and `previous=`. "
            "For a harmless edit, list both checksums in the class: "
            f'{EQUIVALENT} = ("{stored.value}", "{current.value}")'
        )

    def _warn(self, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            _log.warning("%s", message)
