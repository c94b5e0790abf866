"""Parses search queries: required words, "phrases", prefix* and -excluded words."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from raftos.errors import InvalidInput
from raftos.state.limits import check_text

MAX_SEARCH_BYTES = 1024
MAX_TERMS = 16
MAX_PREFIXES = 2
MIN_PREFIX = 2

_TERM = re.compile(r'(-?)(?:"([^"]*)"|([^\s"]+))')


class SearchQuery(NamedTuple):
    """A parsed search query."""

    expression: str
    """The FTS5 match expression, with every word quoted."""
    words: list[str]
    """The terms that a folded text must contain to match."""

    def may_match(self, text: str) -> bool:
        """Whether a folded text could match: a cheap filter that spares FTS5 most texts."""
        lower = text.lower() if text.isascii() else text
        return all(word in lower for word in self.words)


class _Term(NamedTuple):
    """One word or quoted phrase of a search query."""

    words: str
    is_prefix: bool
    leave_out: bool
    other: _Term | None = None
    """Another spelling that matches too."""

    def folded(self) -> _Term:
        """Return this term as the index stores it, in every spelling."""
        from raftos.state import search_terms  # Clients only validate, and need no tables.

        result = None
        for words in search_terms.spellings(self.words):
            terms, is_prefix = search_terms.query_terms(words)
            phrase = " ".join(map(search_terms.fold_variants, terms))
            result = _Term(phrase, is_prefix or self.is_prefix, self.leave_out, result)
        assert result is not None
        return result

    def quoted(self) -> str:
        """Return the FTS5 expression that matches this term."""
        phrase = f'"{self.words}" *' if self.is_prefix else f'"{self.words}"'
        return f"({phrase} OR {self.other.quoted()})" if self.other else phrase


def check_search(text: str) -> None:
    """Raise InvalidInput or TooLarge unless the text is a valid search."""
    _terms(text)


def with_exclusions_required(text: str) -> str:
    """Return a search in which each `-word` is a required phrase, as a command's option would be meant."""
    return _TERM.sub(lambda found: f'"{found[0]}"' if found[1] and found[3] else found[0], text)


def _terms(text: str) -> list[_Term]:
    """Split a search into its words and phrases. Raises InvalidInput, TooLarge."""
    check_text("search", text, MAX_SEARCH_BYTES)
    if text.count('"') % 2:
        raise InvalidInput('a quotation mark is not closed; write "a phrase" with both, or leave it out')
    terms = [_term(*match.groups()) for match in _TERM.finditer(text)]
    if all(term.leave_out for term in terms):
        raise InvalidInput("there is nothing to search for; give at least one word without a - before it")
    if len(terms) > MAX_TERMS or sum(term.is_prefix for term in terms) > MAX_PREFIXES:
        raise InvalidInput(
            f"a search has at most {MAX_TERMS} words and phrases, and {MAX_PREFIXES} that end in *; "
            "leave some out"
        )
    return terms


def parse_search(text: str, part: int | list[int] | None, *, skipped: Sequence[int] = ()) -> SearchQuery:
    """Parse a search, restricted to `part` (chat room numbers) if given. Raises InvalidInput, TooLarge.

    It is for texts that went through `index_spellings`. The parts `skipped` never match.
    """
    terms = [term.folded() for term in _terms(text)]
    included = [term for term in terms if not term.leave_out]
    excluded = [term.quoted() for term in terms if term.leave_out]
    without = f" NOT ({' OR '.join(excluded)})" if excluded else ""
    parts = f"({' OR '.join(map(str, part))})" if isinstance(part, list) else f'"{part}"'
    within = "" if part is None else f"{{part}}: {parts} AND "
    expression = f"{within}{{text}}: (({' AND '.join(term.quoted() for term in included)}){without})"
    if skipped:
        expression = f"({expression}) NOT {{part}}: ({' OR '.join(map(str, skipped))})"
    words = [word for term in included if not term.other for word in term.words.split()]
    return SearchQuery(expression, words)


def _term(minus: str, phrase: str | None, word: str | None) -> _Term:
    """Build a term from the groups of one match of `_TERM`. Raises InvalidInput."""
    words = (phrase if word is None else word) or ""
    is_prefix = word is not None and word.endswith("*")
    words = words[:-1] if is_prefix else words
    if not any(map(str.isalnum, words)):
        raise InvalidInput(f"{phrase or word or ''!r} has no letter and no digit; search for words")
    if word is not None and "*" in words:
        raise InvalidInput("a * is allowed only at the end of a word, as in mess*")
    if is_prefix and len(words) < MIN_PREFIX:
        raise InvalidInput(f"{word} is too short; give at least {MIN_PREFIX} characters before the *")
    return _Term(words, is_prefix, bool(minus))
