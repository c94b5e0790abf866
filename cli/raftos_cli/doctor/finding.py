"""The result of one check."""

from typing import Literal

import msgspec


class Finding(msgspec.Struct, frozen=True):
    """A `note` limits what can be used, and a `problem` needs attention. Both have a remedy."""

    level: Literal["ok", "note", "problem"]
    subject: str
    text: str
    remedy: str = ""
