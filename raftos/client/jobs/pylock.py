"""Exports `pylock.toml` (PEP 751) as requirements with hashes, which a node of any version can install."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Sequence
from typing import Any
from urllib.parse import urlsplit

import msgspec

from raftos.client.jobs.requirements import normalized
from raftos.errors import InvalidInput

PYLOCK = "pylock.toml"
_PYPI = "https://pypi.org/simple"
_PYPI_FILES = "https://files.pythonhosted.org/"
_SELECTOR = re.compile(r"""["']([\w.-]+)["']\s*(not\s+)?in\s+(extras|dependency_groups)""")
"""A marker that is valid only in a lock. It is replaced by one of the next two."""
_TRUE = "python_version >= '0'"
_FALSE = "python_version < '0'"


class _Source(msgspec.Struct, rename="kebab"):
    """A directory, archive, repository, wheel or source distribution."""

    url: str = ""
    path: str = ""
    subdirectory: str = ""
    editable: bool = False
    type: str = ""
    commit_id: str = ""
    hashes: dict[str, str] = {}

    @property
    def location(self) -> str:
        if self.path:
            return self.path if posixpath.isabs(self.path) else f"./{self.path}"
        return self.url

    @property
    def is_local(self) -> bool:
        return bool(self.path) or self.url.startswith("file:")


class _Package(msgspec.Struct):
    name: str
    version: str = ""
    marker: str = ""
    index: str = ""
    directory: _Source | None = None
    archive: _Source | None = None
    vcs: _Source | None = None
    sdist: _Source | None = None
    wheels: list[_Source] = []

    @property
    def files(self) -> list[_Source]:
        return [*self.wheels, *filter(None, [self.sdist])]


class _Lock(msgspec.Struct, rename="kebab"):
    lock_version: str
    packages: list[_Package] = []
    requires_python: str = ""
    extras: list[str] = []
    dependency_groups: list[str] = []
    default_groups: list[str] = []


def export_pylock(document: dict[str, Any], extras: Sequence[str], groups: Sequence[str]) -> tuple[str, str]:
    """Return the requirements of a parsed lock, and the Python that it requires. Raises InvalidInput."""
    try:
        lock = msgspec.convert(document, _Lock)
    except msgspec.ValidationError as error:
        raise InvalidInput(f"{PYLOCK} is not a valid lock: {error}") from error
    if lock.lock_version.partition(".")[0] != "1":
        raise InvalidInput(f"{PYLOCK} has lock-version {lock.lock_version}, and raftos supports only 1")
    selected = {
        "extras": _chosen("extra", extras, lock.extras),
        "dependency_groups": _chosen(
            "group", [*lock.default_groups, *groups], [*lock.default_groups, *lock.dependency_groups]
        ),
    }

    def evaluate(found: re.Match[str]) -> str:
        name, negation, kind = found.groups()
        return _TRUE if (normalized(name) in selected[kind]) != bool(negation) else _FALSE

    options = sorted({option for package in lock.packages for option in _index_options(package)})
    lines = [_requirement(each, _SELECTOR.sub(evaluate, each.marker)) for each in lock.packages]
    return "".join(f"{line}\n" for line in (*options, *lines)), lock.requires_python


def _chosen(kind: str, names: Sequence[str], known: Sequence[str]) -> set[str]:
    chosen = {normalized(name) for name in names if name}
    if unknown := chosen - set(map(normalized, known)):
        raise InvalidInput(f"{PYLOCK} has no {kind} {min(unknown)!r}; export a lock that includes it")
    return chosen


def _index_options(package: _Package) -> list[str]:
    """Return the options with which uv finds a package's files."""
    folders = [posixpath.dirname(each.location) for each in package.files if each.is_local]
    if folders:
        return [f"--find-links {folder}" for folder in folders]
    return [] if package.index.rstrip("/") in {"", _PYPI} else [f"--extra-index-url {package.index}"]


def _requirement(package: _Package, marker: str) -> str:
    condition = f" ; {marker}" if marker else ""
    if source := package.directory:
        path = posixpath.join(source.location, source.subdirectory)
        return f"{'-e ' if source.editable else ''}{path}{condition}"
    if source := package.vcs:
        if not source.url:
            raise InvalidInput(f"{PYLOCK} takes {package.name} from a local repository; give its URL instead")
        return f"{package.name} @ {source.type}+{source.url}@{source.commit_id}{_fragment(source)}{condition}"
    if source := package.archive or _file_outside_indexes(package):
        return f"{package.name} @ {source.location}{_fragment(source)}{condition}{_hashes([source])}"
    if not (package.version and package.files):
        raise InvalidInput(f"{PYLOCK} has no version or no file for {package.name}; lock the project again")
    return f"{package.name}=={package.version}{condition}{_hashes(package.files)}"


def _file_outside_indexes(package: _Package) -> _Source | None:
    """Return the file that suits every node, if the lock does not say which index has it."""
    if package.index or any(each.is_local or each.url.startswith(_PYPI_FILES) for each in package.files):
        return None
    if len(package.files) == 1:
        return package.files[0]
    return next((each for each in package.wheels if urlsplit(each.url).path.endswith("3-none-any.whl")), None)


def _fragment(source: _Source) -> str:
    return f"#subdirectory={source.subdirectory}" if source.subdirectory else ""


def _hashes(files: Sequence[_Source]) -> str:
    return "".join(f" \\\n    --hash={kind}:{value}" for each in files for kind, value in each.hashes.items())
