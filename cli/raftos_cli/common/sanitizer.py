"""Make untrusted text safe to print on a terminal.

Control characters, direction overrides and invisible characters become U+FFFD. Spaces of every width and
the joiners that emoji and some scripts need are kept. Raw data (`kv get`, `exec`) is never sanitized.
"""

from __future__ import annotations

import unicodedata

REPLACEMENT = "\ufffd"
_UNSAFE_CATEGORIES = frozenset({"Cc", "Cf", "Cs", "Zl", "Zp"})
_JOINERS = "\u200c\u200d"


def is_safe(character: str) -> bool:
    """Return whether a character can be printed as part of a line."""
    is_flag_tag = "\U000e0020" <= character <= "\U000e007f"
    return unicodedata.category(character) not in _UNSAFE_CATEGORIES or character in _JOINERS or is_flag_tag


def sanitize(text: str, keep: str = "\n\t") -> str:
    """Replace unsafe characters, except those in `keep`."""
    if text.isprintable():
        return text
    return "".join(each if each in keep or is_safe(each) else REPLACEMENT for each in text)


def one_line(text: str) -> str:
    """Replace unsafe characters, including newlines and tabs."""
    return sanitize(text, keep="")


def sanitize_json(document: str) -> str:
    """Escape the unsafe characters of a JSON document, which keeps its value."""
    import json

    return "".join(each if each == "\n" or is_safe(each) else json.dumps(each)[1:-1] for each in document)
