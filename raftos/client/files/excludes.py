"""Patterns with the syntax of rsync's `--exclude` and `--include`. The first that matches decides."""

from __future__ import annotations

import re
from collections.abc import Sequence

from raftos.errors import InvalidInput

SYNC_FOLDER = ".raftos-sync"
"""The state of a two-way sync. It never travels, in either direction, whatever the patterns say."""
_SYNC_SUFFIX = f"/{SYNC_FOLDER}"

_PART = re.compile(r"\\.|\*+|\[[!^]?+\]?+(?:\[:\w+:\]|\\.|[^\]])*\]|.", re.DOTALL)
_MEMBER = re.compile(r"(\[:\w+:\])|\\?(.)(?:-\\?(.))?", re.DOTALL)
_CLASSES = {
    "[:alnum:]": "0-9A-Za-z",
    "[:alpha:]": "A-Za-z",
    "[:digit:]": "0-9",
    "[:lower:]": "a-z",
    "[:blank:]": r" \t",
    "[:punct:]": r"!-/:-@\[-`{-~",
    "[:space:]": r"\s",
    "[:upper:]": "A-Z",
    "[:xdigit:]": "0-9A-Fa-f",
}


class Excludes:
    """A list of patterns; one that starts with `+ ` includes, and with `- ` excludes. Raises InvalidInput."""

    def __init__(self, patterns: Sequence[str] = (), include: Sequence[str] = ()) -> None:
        if isinstance(patterns, str) or isinstance(include, str):
            raise TypeError("exclude and include must be lists of patterns, not strings")
        signed = [
            each if each.startswith(("+ ", "- ")) else f"{sign} {each}"
            for sign, listed in (("+", include), ("-", patterns))
            for each in listed
        ]
        self._rules = [
            (each[0] == "-", *_compile(form)) for each in signed for form in _expand(each[2:]) if form
        ]

    def without(self, name: str) -> None:
        """Also exclude the entry with exactly this name, whatever the patterns say."""
        self._rules.insert(0, (True, re.compile(rf"^{re.escape(name)}\Z"), False))

    def match(self, name: str, *, is_folder: bool) -> bool:
        """Whether an entry is excluded.

        `name` starts with a slash, at the synced directory. Its parents are not checked.
        """
        if name.lower().endswith(_SYNC_SUFFIX):  # Some filesystems ignore case.
            return True
        for excludes, rule, only_folders in self._rules:
            if (is_folder or not only_folders) and rule.search(name):
                return excludes
        return False


def _expand(pattern: str) -> list[str]:
    """Return the patterns that a pattern stands for.

    `dir/***` matches the folder, and also all that `dir/**` matches.
    """
    return [pattern, pattern[:-1]] if pattern.endswith("/***") else [pattern]


def _compile(pattern: str) -> tuple[re.Pattern[str], bool]:
    """Return a pattern's regular expression, and whether it matches only folders."""
    body = pattern.removesuffix("/***").rstrip("/")
    start = "^" if body.startswith("/") else "" if body.startswith("**") else "/"
    # As in rsync, a backslash escapes only in a pattern with a wildcard.
    parts = map(_translate, _PART.findall(body)) if set("*?[") & set(pattern) else [re.escape(body)]
    try:
        return re.compile(start + "".join(parts) + r"\Z", re.DOTALL), body != pattern
    except (re.error, KeyError) as error:
        raise InvalidInput(f"the exclude pattern {pattern!r} has an invalid character class") from error


def _translate(part: str) -> str:
    """Translate one wildcard, character class or character into a regular expression."""
    if part.startswith("*"):
        return "[^/]*" if part == "*" else ".*"
    if part.startswith("[") and len(part) > 1:
        negation = "^" if part[1] in "!^" else ""
        members = (
            _CLASSES[name] if name else f"{re.escape(low)}-{re.escape(high or low)}"
            for name, low, high in _MEMBER.findall(part[1 + len(negation) : -1])
        )
        return f"(?!/)[{negation}{''.join(members)}]"
    return "[^/]" if part == "?" else re.escape(part[-1])
