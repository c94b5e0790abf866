"""Turns text into search terms, identically on every Python version.

Case, accents and normal forms are folded, and symbols and emoji separate words. Each Chinese character is a
term, so a word is a phrase. Other scripts without spaces have few letters, and are split into overlapping
pairs: `ガイド` has the terms `ガイ イド ド`.

Removing a text from the index needs exactly the terms that added it, perhaps on another member or years
later. So these rules are part of the storage format, and characters are classified by a frozen table. Only
those of Unicode 14, the version of Python 3.11, are normalized and case-folded: Unicode's stability policy
fixes their results for all later versions.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from operator import add
from unicodedata import normalize

from raftos.state.unicode14 import SEPARATOR, UNASSIGNED, kind_of

MAX_CACHED = 30_000

_IGNORED = re.compile(
    "[\u0300-\u036f\u1ab0-\u1ace\u1dc0-\u1dff\ufe20-\ufe2f\u0483-\u0489"  # Accents
    "\u0591-\u05c7\u0610-\u061a\u0640\u064b-\u065f\u0670\u06d6-\u06ed\u0730-\u074a\u08d3-\u08ff"  # Vowels
    "\ufe00-\ufe0f\U000e0100-\U000e01ef]"  # Variation selectors
)
_JOINERS = "\u00ad\u200d"
_EMOJI = re.compile("[\u2000-\u2070\u20a0-\u20ff\u2139\u2190-\u2bff\u2e00-\u2e7f\U0001f000-\U0001fbff]")
"""Blocks of symbols, with their unassigned places, and the two emoji parts that count as letter or mark."""
_IDEOGRAPH = re.compile("[\u3005-\u3007\u3400-\u9fff\uf900-\ufaff\U00020000-\U0003ffff]")
_COMMON_IDEOGRAPHS = re.compile("([\u4e00-\u9fff]+)")
"""Normalization neither changes these nor combines them with a neighbour, so they can skip it."""
_UNSPACED = re.compile("[\u0e01-\u0e4e\u0e81-\u0ecd\u1000-\u109f\u1780-\u17d3\u3041-\u312f\u31f0-\u31ff]+")
"""Thai, Lao, Myanmar, Khmer, kana and bopomofo."""
_UNDECOMPOSED = str.maketrans(
    {
        "ł": "l",
        "ø": "o",
        "đ": "d",
        "ħ": "h",
        "ŧ": "t",
        "\u0131": "i",
        "æ": "ae",
        "œ": "oe",
        "\u0671": "\u0627",
    }
)
_TERM = re.compile(r"[a-z0-9\x80-\U0010ffff]+")
_VARIANTS = {"\u0643": "\u06a9", "\u064a": "\u06cc", "\u0649": "\u06cc", "\u06d5": "\u0647"}
"""The forms of kaf, yeh and heh, and the digits, that look alike in Arabic and Persian."""
_VARIANTS |= {chr(0x660 + digit): chr(0x6F0 + digit) for digit in range(10)}
_VARIANT = re.compile(f"[{''.join(_VARIANTS)}]")
_ZERO_WIDTH = re.compile("[\u200b\u200c\u2060\ufeff]")
_BOUNDARY = " \u2063 "
"""A term that no query contains, so that no phrase spans it."""


class _Translation(dict[int, str]):
    """A table for `str.translate` that computes its entries on first use."""

    def __init__(self, compute: Callable[[str], str]) -> None:
        self._compute = compute

    def __missing__(self, code_point: int) -> str:
        if len(self) >= MAX_CACHED:
            self.clear()
        self[code_point] = found = self._compute(chr(code_point))
        return found


def _sanitize(character: str) -> str:
    """Replace what must not be normalized: separators, since `™` would become letters, and new characters."""
    kind = kind_of(ord(character))
    if character in _JOINERS:
        return ""
    if kind == SEPARATOR or _EMOJI.match(character):
        return " "
    return f"u{ord(character):x}" if kind == UNASSIGNED and not _IDEOGRAPH.match(character) else character


def _fold(character: str) -> str:
    """Return a character without case and accents, and with spaces around it if it is a term of its own."""
    if character in "йЙ":  # A letter of its own, although it decomposes.
        return "й"
    if _IDEOGRAPH.match(character):
        return f" {character} "
    if kind_of(ord(character)) == SEPARATOR:  # Normalization can produce one, such as the slash of `½`.
        return " "
    plain = _IGNORED.sub("", normalize("NFD", character)).casefold()
    return normalize("NFC", plain).translate(_UNDECOMPOSED)


_SANITIZED = _Translation(_sanitize)
_FOLDED = _Translation(_fold)


def _pairs(found: re.Match[str]) -> str:
    """Split a run of a script without spaces into overlapping pairs, followed by its last character."""
    run = found[0]
    return f" {' '.join(map(add, run, run[1:]))} {run[-1]} "


def index_text(text: str) -> str:
    """Return the text to give to FTS5's `ascii` tokenizer, which splits and folds only ASCII."""
    if text.isascii():
        return text
    parts = _COMMON_IDEOGRAPHS.split(text)
    parts[::2] = [part and _fold_text(part) for part in parts[::2]]
    parts[1::2] = map(" ".join, parts[1::2])
    return " ".join(parts)


def _fold_text(text: str) -> str:
    """Normalize and fold a text into terms that are separated by spaces."""
    return _UNSPACED.sub(_pairs, normalize("NFKC", text.translate(_SANITIZED)).translate(_FOLDED))


def spellings(text: str) -> list[str]:
    """Return the text and, if it has zero-width characters, also the text without them.

    Such a character may or may not separate words.
    """
    return [text] if (joined := _ZERO_WIDTH.sub("", text)) == text else [text, joined]


def fold_variants(terms: str) -> str:
    """Replace the Arabic letters and digits that have a Persian lookalike with one form."""
    return _VARIANT.sub(lambda found: _VARIANTS[found[0]], terms)


def index_spellings(text: str) -> str:
    """Return what `index_text` does, but for all spellings of the text."""
    if text.isascii():
        return text
    terms = (each.lower() if each.isascii() else index_text(each) for each in spellings(text))
    return fold_variants(_BOUNDARY.join(terms))


def query_terms(words: str) -> tuple[list[str], bool]:
    """Return the phrase of terms that finds `words`, and whether its last term must match as a prefix."""
    terms = _TERM.findall(index_text(words.lower() if words.isascii() else words))
    if not terms or not _UNSPACED.match(terms[-1]):
        return terms, False
    # In a message the run may continue, so its last character alone is only the start of a term there.
    if len(terms) > 1 and len(terms[-2]) == 2 and _UNSPACED.match(terms[-2]):
        return terms[:-1], False
    return terms, True
