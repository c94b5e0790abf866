"""Keeps credentials out of `repr` and of error messages."""

from __future__ import annotations

import re
from collections.abc import Iterator

import msgspec

_FIELDS = {"token", "jwt", "secret", "secret_key", "password", "alarm_webhook", "heartbeat_url"}
_CREDENTIAL = re.compile(r"raftos_\w{32,}|eyJ[\w.-]{20,}|[0-9a-f]{64}|[^/]+(?=@)")


class Confidential(msgspec.Struct, frozen=True):
    """A struct whose `repr` hides its credential."""

    def __rich_repr__(self) -> Iterator[tuple[str, object]]:  # type: ignore[override]
        return ((name, "***" if name in _FIELDS else getattr(self, name)) for name in self.__struct_fields__)

    def __repr__(self) -> str:
        return (
            f"{type(self).__name__}({', '.join(f'{name}={value!r}' for name, value in self.__rich_repr__())})"
        )


def redacted(text: object) -> str:
    """Quote a name or a URL, which may by mistake contain a token."""
    return repr(_CREDENTIAL.sub("***", str(text)))
