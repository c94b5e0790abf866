"""Sanitizing and styling of untrusted text for the terminal chat.

Control characters could send commands to the terminal, and bidirectional or zero-width characters could
disguise a text, so both are removed. Text is never parsed as markup: Rich's `Text` takes it literally.
"""

from __future__ import annotations

import unicodedata
import zlib
from datetime import datetime
from functools import lru_cache

from rich.text import Text

from raftos_cli.common.sanitizer import REPLACEMENT, is_safe

TAB = "    "

# The palette, for a dark background. With NO_COLOR only bold, dim and italic remain.
GROUND = "#11151c"
PANEL = "#171c25"
RAISED = "#232b38"
LINE = "#2b3442"
PLAIN = "#d5dbe5"
DIM = "#8a95a6"
FAINT = "#616d80"
ACCENT = "#67c8b7"
WARNING = "#e5b567"
DANGER = "#ef7b85"
SENDERS = (
    "#7cb3f2",
    "#ee9d74",
    "#8ecb83",
    "#e38cb9",
    "#b8a1f5",
    "#dcc067",
    "#6cc7cf",
    "#ea8a86",
    "#a5c06a",
    "#cf9fd8",
)


def clean(text: str) -> str:
    """Replace or remove control and format characters, keeping line breaks."""
    if text.isascii() and text.replace("\n", "").isprintable():
        return text
    return "".join(map(_shown, text))


def one_line(text: str) -> str:
    """Sanitize text and collapse its whitespace to one line, for names and quotations."""
    return " ".join(clean(text).split())


@lru_cache(maxsize=4096)
def _shown(character: str) -> str:
    """Return what is displayed for a character: itself, a replacement or nothing."""
    if character == "\n" or is_safe(character):
        return character
    if character == "\t":
        return TAB
    match unicodedata.category(character):
        case "Zl" | "Zp":
            return "\n"
        case "Cf":
            return ""
        case _:
            return REPLACEMENT


def sender_colour(name: str) -> str:
    """Return a sender's colour, which depends only on the name."""
    return SENDERS[zlib.crc32(name.encode(errors="replace")) % len(SENDERS)]


def sender_text(name: str) -> Text:
    return Text(one_line(name), style=f"bold {sender_colour(name)}")


@lru_cache(maxsize=8192)
def local(sent_at: str) -> datetime:
    """Parse an RFC 3339 time and convert it to the local time zone."""
    return datetime.fromisoformat(sent_at).astimezone()


def clipped(text: Text, width: int) -> Text:
    """Truncate text to `width` cells, ending with an ellipsis if it was cut."""
    text = text.copy()
    text.truncate(max(width, 1), overflow="ellipsis")
    return text


def sendable(text: str) -> str:
    """Normalize input for sending: remove surrogates and all control characters but tab and newline."""
    lines = text.replace("\r\n", "\n").replace("\r", "\n").strip("\n")
    kept = "".join(each for each in lines if each in "\n\t" or unicodedata.category(each) not in {"Cc", "Cs"})
    return kept if kept.strip() else ""
