"""Expands path patterns as Bash does with `globstar`, in any tree that can be listed.

| pattern         | matches                                                                     |
|-----------------|-----------------------------------------------------------------------------|
| `*`, `?`        | any characters, or one, within a name                                       |
| `[a-c]`, `[^a]` | one character in the set, or with `^` or `!` outside it; also `[[:digit:]]` |
| `**`            | as a whole component, any number of folders                                 |
| a final `/`     | only folders                                                                |
| a backslash     | the next character itself                                                   |
"""

from __future__ import annotations

import os
import posixpath
import re
import string
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import cache
from itertools import groupby
from pathlib import Path
from typing import NamedTuple, Protocol, TypeVar

from raftos.errors import InvalidInput

GLOBSTAR = "**"

_WILDCARD = re.compile(r"[*?\[]")
_SPECIAL = re.compile(r"[*?\[\\]")
_NAMED = r"\[:[^\]]*:\]|\[=.=\]|\[\..\.\]"
_TOKEN = re.compile(rf"\\.|\[[!^]?+\]?+(?:{_NAMED}|\\.|[^\]])*+\]|.", re.DOTALL)
_CHARACTER = r"(?:\[[=.](?=.[=.]\])|\\)?(.)(?:(?<=\[[=.].)[=.]\])?"
_MEMBER = re.compile(rf"\[:([^\]]*):\]|{_CHARACTER}(?:-{_CHARACTER})?", re.DOTALL)
_CLASSES: dict[str, Callable[[str], bool]] = {
    "alnum": str.isalnum,
    "alpha": str.isalpha,
    "ascii": str.isascii,
    "blank": lambda character: character in " \t",
    "cntrl": lambda character: character < " " or "\x7f" <= character <= "\x9f",
    "digit": lambda character: character in string.digits,
    "graph": lambda character: character.isprintable() and character != " ",
    "lower": str.islower,
    "print": str.isprintable,
    "punct": lambda character: character.isprintable() and character != " " and not character.isalnum(),
    "space": str.isspace,
    "upper": str.isupper,
    "word": lambda character: character.isalnum() or character == "_",
    "xdigit": lambda character: character in string.hexdigits,
}
_ASSIGNED_CODE_POINTS = 0x40000
"""Unicode has no letters, digits or symbols beyond its first four planes."""


class Named(Protocol):
    """An entry of a folder."""

    @property
    def name(self) -> str: ...

    @property
    def kind(self) -> str:
        """`folder` or `file`."""


Entry = TypeVar("Entry", bound=Named)


def has_wildcard(text: str) -> bool:
    return _WILDCARD.search(text) is not None


def literal_prefix(pattern: str) -> str:
    """Return the text with which every match begins."""
    return _SPECIAL.split(pattern, maxsplit=1)[0]


def literal_folder(pattern: str) -> str:
    """Return the absolute path in which all matches are, or which is the only match."""
    prefix = literal_prefix(pattern)
    return pattern if prefix == pattern else posixpath.dirname(prefix)


def expand(
    base: str, pattern: str, list_folder: Callable[[str], Iterable[Entry]], *, dot_files: bool
) -> dict[str, Entry]:
    """Return the entries below `base` that match, by path and sorted. Raises InvalidInput.

    `base` is literal. Like the argument of `list_folder`, it is empty or ends in a slash. Without
    `dot_files`, only a dot matches the dot that begins a name. A final `**` matches what is in a folder;
    `folders_before_globstar` gives the pattern for that folder itself.
    """
    parts = pattern.rstrip("/").split("/")
    if parts[-1] == GLOBSTAR:
        parts.append("*")
    rules = [_compile(part, dot_files=dot_files) for part in parts]
    listed = cache(lambda folder: list(list_folder(folder)))
    folders = [base]
    for part, rule in zip(parts[:-1], rules, strict=False):
        if part == GLOBSTAR:
            folders = _with_subfolders(folders, rule, listed)
        elif part in {"", ".", ".."}:  # No listing has them.
            folders = [f"{folder}{part}/" for folder in folders]
        else:
            folders = [inner for folder in folders for inner in _subfolders(folder, rule, listed)]
    only_folders = pattern.endswith("/")
    found = {
        folder + entry.name: entry
        for folder in folders
        for entry in listed(folder)
        if rules[-1].match(entry.name) and (entry.kind == "folder" or not only_folders)
    }
    return {path: found[path] for path in sorted(found)}


def name_matcher(pattern: str) -> Callable[[str], object]:
    """Return a test of one name against a pattern without slashes. Wildcards match a leading dot."""
    return _compile(pattern, dot_files=True).match


def folders_before_globstar(pattern: str) -> str | None:
    """Return the pattern for the folders that a final `**` starts in, which Bash matches too; else None."""
    parts = pattern.rstrip("/").split("/")
    if parts[-1] != GLOBSTAR:
        return None
    while parts and parts[-1] == GLOBSTAR:
        parts.pop()
    return "".join(f"{part}/" for part in parts) or None


def _subfolders(folder: str, rule: re.Pattern[str], listed: Callable[[str], Sequence[Named]]) -> list[str]:
    return [
        f"{folder}{entry.name}/"
        for entry in listed(folder)
        if entry.kind == "folder" and rule.match(entry.name)
    ]


def _with_subfolders(
    folders: Sequence[str], rule: re.Pattern[str], listed: Callable[[str], Sequence[Named]]
) -> list[str]:
    """Return these folders and the matching ones below them at any depth, each once."""
    found: set[str] = set()
    pending = list(folders)
    while pending:
        folder = pending.pop()
        if folder not in found:
            found.add(folder)
            pending += _subfolders(folder, rule, listed)
    return sorted(found)


def _compile(part: str, *, dot_files: bool) -> re.Pattern[str]:
    """Translate one component of a pattern into a regular expression for a whole name."""
    runs = [""]
    for token in _TOKEN.findall(part):
        if token == "*":  # noqa: S105 - not a password
            runs.append("")
        else:
            runs[-1] += _translate(token)
    first, *others = runs
    guard = "" if dot_files or first.startswith(r"\.") else r"(?!\.)"
    # Taking the first occurrence of each inner run is always right, and avoids exponential backtracking.
    inner = "".join(f"(?>.*?{run})" for run in others[:-1])
    last = f".*{others[-1]}" if others else ""
    return re.compile(rf"{guard}{first}{inner}{last}\Z", re.DOTALL)


def _translate(token: str) -> str:
    """Translate a `?`, a bracket expression or a character into a regular expression."""
    if not token.startswith("[") or len(token) == 1:
        return "." if token == "?" else re.escape(token[-1])  # noqa: S105 - not a password
    negation = "^" if token[1] in "!^" else ""
    members = "".join(
        _range(low, high or low) if low else _class(name)
        for name, low, high in _MEMBER.findall(token[1 + len(negation) : -1])
    )
    if not members:
        return "." if negation else "(?!)"
    return f"[{negation}{members}]"


def _range(low: str, high: str) -> str:
    """Return a range for a regular expression's set. A reversed range is empty."""
    return f"{re.escape(low)}-{re.escape(high)}" if low <= high else ""


@cache
def _class(name: str) -> str:
    """Return the ranges of a character class. Raises InvalidInput."""
    if name not in _CLASSES:  # Negated, a misspelled class would match everything.
        raise InvalidInput(f"[:{name}:] is not a character class; use one of {', '.join(_CLASSES)}")
    characters = map(chr, range(_ASSIGNED_CODE_POINTS))
    runs = (list(run) for is_member, run in groupby(characters, _CLASSES[name]) if is_member)
    return "".join(_range(run[0], run[-1]) for run in runs)


class _LocalEntry(NamedTuple):
    name: str
    kind: str


def _kind_of(entry: os.DirEntry[str]) -> str:
    with suppress(OSError):  # Such as a loop of links.
        return "folder" if entry.is_dir() else "file"
    return "file"


def expand_local(pattern: str, directory: Path) -> list[str]:
    """Return the local paths that match, sorted. As in a shell, wildcards skip dot files.

    A relative pattern starts in `directory`, and gives relative paths. Raises InvalidInput.
    """

    def list_folder(folder: str) -> list[_LocalEntry]:
        try:
            with os.scandir(directory / folder) as listing:
                return [_LocalEntry(each.name, _kind_of(each)) for each in listing]
        except OSError:  # A shell skips unreadable directories too.
            return []

    wildcard = _WILDCARD.search(pattern)
    if wildcard is None:
        return [pattern] if pattern and os.path.lexists(directory / pattern) else []
    base = pattern[: pattern.rfind("/", 0, wildcard.start()) + 1]
    found = expand(base, pattern.removeprefix(base), list_folder, dot_files=False)
    return [f"{path}/" for path in found] if pattern.endswith("/") else list(found)
