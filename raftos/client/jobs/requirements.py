"""Separates what resolved requirements take from the project's own files. Blocks.

A node caches an environment under the text of its requirements, so that text must determine all contents.
A local package is therefore installed by each task, and a wheel in a local index is named by its hash.
"""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple
from urllib.parse import parse_qs, quote
from urllib.request import url2pathname

from raftos.common.textinput import read_text
from raftos.errors import InvalidInput

ROOT_VARIABLE = "${PROJECT_ROOT}"
"""uv and PDM replace it with the directory in which they run."""
MAX_INCLUDED_BYTES = 16 << 20
"""Far more than the hashes of a thousand packages."""

_LINE = re.compile(r"(?:.*\\\n)*.*\n?")
"""A line with its continuations."""
_PIN = re.compile(r"(?m)^([\w.-]+)(?:\[.*?\])?===?([^\s;]+)")
_REQUIREMENT = re.compile(r"(-e )?(?:[\w.-]+(?:\[.*?\])? @ )?(.+?)( ;.*?)?(?: \\\n.*)?", re.DOTALL)
_URL = re.compile(r"(?!file:)[a-z][\w+.-]+://")
_FIND_LINKS = "--find-links "
_INCLUDE_OPTION = re.compile(r"(?m)^\s*(?:--requirement|--constraint|-r|-c)[\s=]*(\S+)")
_FIND_LINKS_OPTION = re.compile(r"(?m)^\s*(?:--find-links|-f)[\s=]*(\S+)")
_DISTRIBUTION = re.compile(r"(.+?)-(\d[^-]*)(?:-.+\.whl|\.tar\.gz|\.zip)")


class LocalPackage(NamedTuple):
    path: str
    """Relative to the project's root, and starting with a dot."""
    marker: str
    is_editable: bool

    @property
    def argument(self) -> str:
        """The argument with which `uv pip install` installs it."""
        return f"{'--editable=' if self.is_editable else ''}{self.path}{self.marker}"


def normalized(name: str) -> str:
    """Return a package's or group's name in the form in which names are compared."""
    return re.sub(r"[-_.]+", "-", name).lower()


def pins_of(requirements: str) -> list[tuple[str, str]]:
    """Return the name and version of each requirement that comes from an index."""
    return [(normalized(name), version) for name, version in _PIN.findall(requirements)]


def split_local(requirements: str, root: Path) -> tuple[str, list[LocalPackage]]:
    """Return the requirements that a node may cache, and the local packages. Raises InvalidInput."""
    cached = []
    packages = []
    for line in _LINE.findall(requirements):
        found = _REQUIREMENT.fullmatch(line.strip())
        if found is None or line.startswith(("--", "#")) or _PIN.match(line) or _URL.match(found[2]):
            cached.append(line)
            continue
        editable, location, marker = found.groups("")
        path = _inside(location, root)
        if path is None:
            raise InvalidInput(
                f"{root} depends on {location}, which is outside it; move that package into the project"
            )
        packages.append(LocalPackage(path, marker, is_editable=bool(editable)))
    return "".join(cached), packages


def anchor_find_links(compiled: str, root: Path, name: str) -> str:
    """Make the `--find-links` that were compiled from the file `name` and its includes relative to `root`.

    uv looks for such a directory beside the file that names it, but repeats the option as it was written.
    """
    pending = [root / name]
    seen = set()
    folders: dict[str, list[str]] = {}
    while pending:
        file = pending.pop()
        if file.resolve() in seen or not file.is_file():
            continue
        seen.add(file.resolve())
        text = read_text(file, MAX_INCLUDED_BYTES)
        pending += [file.parent / each for each in _INCLUDE_OPTION.findall(text)]
        for location in _FIND_LINKS_OPTION.findall(text):
            beside = file.parent / location
            if beside.is_dir() and (folder := _inside(str(beside), root)):
                folders.setdefault(f"{_FIND_LINKS}{location}\n", []).append(f"{_FIND_LINKS}{folder}\n")
    return "".join(each for line in _LINE.findall(compiled) for each in folders.get(line, [line]))


def pin_local_wheels(requirements: str, root: Path, hashes: Mapping[str, str]) -> str:
    """Make each `--find-links` inside the project valid on a node, and give the pins in it their hashes.

    `hashes` has the SHA-256 of each file that is sent.
    """
    lines: list[str] = _LINE.findall(requirements)
    folders = []
    for at, line in enumerate(lines):
        if line.startswith(_FIND_LINKS) and (folder := _inside(line.removeprefix(_FIND_LINKS).strip(), root)):
            folders.append(folder)
            lines[at] = f"{_FIND_LINKS}file://{ROOT_VARIABLE}{quote(folder.removeprefix('.'))}\n"
    wheels = wheels_in(folders, hashes)
    for at, line in enumerate(lines):
        options = [f"--hash=sha256:{each}" for pin in pins_of(line) for each in wheels.get(pin, ())]
        if options:
            lines[at] = f"{line.rstrip()} {' '.join(options)}\n"
    return "".join(lines)


def wheels_in(folders: Iterable[str], hashes: Mapping[str, str]) -> dict[tuple[str, str], list[str]]:
    """Return the hashes of the wheels and source archives in these folders, by name and version."""
    wanted = {posixpath.normpath(folder) for folder in folders}
    wheels: dict[tuple[str, str], list[str]] = {}
    for path in sorted(hashes) if wanted else ():
        folder, name = posixpath.split(path)
        found = _DISTRIBUTION.fullmatch(name)
        if found and (folder or ".") in wanted:
            wheels.setdefault((normalized(found[1]), found[2]), []).append(hashes[path])
    return wheels


def _inside(location: str, root: Path) -> str | None:
    """Return a path or `file:` URL as a path that is relative to `root`; None if it is elsewhere."""
    if _URL.match(location):
        return None
    if location.startswith("file:"):
        url, _, fragment = location.partition("#")
        path = url2pathname(re.sub(r"^file:(//(localhost)?)?", "", url))
        location = str(Path(path, *parse_qs(fragment).get("subdirectory", ())))
    _, variable, rest = location.partition(ROOT_VARIABLE)
    absolute = Path(os.path.normpath(root / (f".{rest}" if variable else location)))
    for base in (root, root.resolve()):
        if absolute.is_relative_to(base):
            relative = absolute.relative_to(base).as_posix()
            return relative if relative == "." else f"./{relative}"
    return None
