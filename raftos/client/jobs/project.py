"""Packages a project: its files, and its dependencies locked by uv. Blocks, and sends nothing.

uv works on a copy of the files that are sent, so it checks what the nodes get and changes nothing here.
"""

from __future__ import annotations

import functools
import glob
import hashlib
import os
import re
import shutil
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from raftos.client.files.excludes import Excludes
from raftos.client.jobs.checkout import commit_of, share_history, version_inputs
from raftos.client.jobs.poetry import export_poetry
from raftos.client.jobs.resolver import OLDEST_PYTHON, resolve_once, run_uv
from raftos.client.jobs.tree import project_files
from raftos.common.documents import parse_toml
from raftos.common.textinput import read_text, warn
from raftos.errors import InvalidInput
from raftos.launcher import layout

MAX_FILE_BYTES = 4 << 20
LOCK = "uv.lock"
PYPROJECT = "pyproject.toml"
REQUIREMENTS = "requirements.txt"
PYTHON = ".python-version"
POETRY_LOCK = "poetry.lock"
_BUILD_FILES = ("setup.py", "setup.cfg", PYPROJECT)
_UV_FILES = (LOCK, PYTHON, "uv.toml")
_GIT_PLUGIN = re.compile(rb"[-_\"']scm\b|hatch[-_]vcs|(dynamic|git)[-_]versioning|versioningit")
_OTHER_SOURCES = ("pdm.lock", "Pipfile", "environment.yml", "pixi.toml", "pylock.toml")
_AFFECTS_LOCK = (".toml", ".lock", ".txt", ".in", ".cfg", ".whl", "setup.py", PYTHON)
_LOCAL = re.compile(r"(?m)^(-e )?((?:[./]|file:).*?)( ;.*)?$\n?")
"""A requirement that is a path, with its marker."""


class Selection(NamedTuple):
    """The parts of a project to install, as for `uv run`. Empty names are ignored."""

    package: str | None = None
    extras: Sequence[str] = ()
    groups: Sequence[str] = ()

    def flags(self) -> list[str]:
        """Return the selection as flags of uv. Raises InvalidInput."""
        given: dict[str, Any] = {"package": [self.package or ""], "extra": self.extras, "group": self.groups}
        for flag, names in given.items():
            if isinstance(names, str) or not all(
                isinstance(n, str) and re.fullmatch(r"[\w.-]*", n) for n in names
            ):
                raise InvalidInput(f"invalid {flag} {names!r}; give names like `tests`, each separately")
        return [f"--{flag}={name}" for flag, names in given.items() for name in sorted({*names} - {""})]


class Project:
    """`variables` are for its build backend. Raises InvalidInput, OSError."""

    def __init__(
        self,
        root: Path,
        exclude: Sequence[str],
        selection: Selection,
        variables: dict[str, str],
    ) -> None:
        if not root.is_dir():
            raise InvalidInput(f"the project {root} is not a directory")
        self.root = root
        self.selection = selection
        self.commit = commit_of(root)
        self._exclude = exclude
        self._flags = selection.flags()
        self._variables = variables
        self.directory = ""
        """Where the job runs, relative to the root."""
        self.environment: dict[str, bytes] = {}
        """The files from which a node builds the environment, once the project is locked."""
        self.contents: dict[str, bytes | Path] = {}
        self.table = layout.Project(files={}, links={}, packages=[])
        files = project_files(root, Excludes(exclude))
        self.ignored = files.ignored
        for name, found in files.sent.items():
            if stat.S_ISLNK(found.st_mode):
                self.table["links"][name] = (root / name).readlink().as_posix()
                continue
            with (path := root / name).open("rb", buffering=0) as file:
                sha256 = hashlib.file_digest(file, "sha256").hexdigest()
            self.contents[sha256] = path
            self.table["files"][name] = (sha256, bool(found.st_mode & 0o100))

    @functools.cached_property
    def locked(self) -> Project:
        """This project or its workspace, with `environment` set and `table` completed."""
        for name in (LOCK, POETRY_LOCK, PYPROJECT, REQUIREMENTS, PYTHON):
            if (self.root / name).exists() and not self._has(name):
                warn(f"{self.root / name} is git-ignored or excluded, so the job does not use it")
        source = self.source()
        if source == LOCK:
            return self._lock(LOCK)
        if self._has(POETRY_LOCK):
            return self._lock(POETRY_LOCK)
        if source != REQUIREMENTS or self._flags:
            if self._is_poetry() and "project" not in self._document:
                return self._lock(POETRY_LOCK)
            if workspace := self._workspace():
                return workspace.lock_workspace()
        return self._lock(source)

    def lock_workspace(self) -> Project:
        """Lock a uv workspace, and return it.

        As `uv run` does, this updates a stale lock, though only the copy.
        """
        with suppress(InvalidInput):
            if self._has(LOCK):
                return self._lock(LOCK)
        self._lock(PYPROJECT)
        if (self.root / LOCK).exists():
            warn(f"{self.root / LOCK} is stale or git-ignored, so the job's versions may differ from it")
        return self

    def source(self) -> str | None:
        """Return the file that defines the dependencies, apart from a workspace or Poetry."""
        project = self._document.get("project")
        declared = isinstance(project, dict) and (
            project.get("dependencies") or "dependencies" in str(project.get("dynamic"))
        )
        if self._has(LOCK):
            return LOCK
        if (self._has(REQUIREMENTS) and not declared) or (self._flags and not project):
            return REQUIREMENTS
        return PYPROJECT if self._document.keys() & {"project", "dependency-groups"} else None

    @functools.cached_property
    def _document(self) -> dict[str, Any]:
        """The parsed `pyproject.toml`; empty if there is none."""
        try:
            return parse_toml(
                read_text(self.root / PYPROJECT, MAX_FILE_BYTES) if self._has(PYPROJECT) else ""
            )
        except InvalidInput as error:
            raise InvalidInput(f"{self.root / PYPROJECT}: {error}") from error

    def _is_poetry(self) -> bool:
        tools = self._document.get("tool")
        return isinstance(tools, dict) and "poetry" in tools

    def _has(self, name: str) -> bool:
        """Whether a file or link is among those that are sent."""
        return name in self.table["files"] or name in self.table["links"]

    def _put(self, name: str, content: bytes) -> None:
        """Add a generated file to those that are sent."""
        sha256 = hashlib.sha256(content).hexdigest()
        self.contents[sha256] = content
        self.table["files"][name] = (sha256, False)

    def _workspace(self) -> Project | None:
        """Return the uv workspace that this project is the root or a member of."""
        if "'workspace': {" in str(self._document.get("tool")):
            return self
        own = self.root.resolve()
        if "project" not in self._document or not any((each / PYPROJECT).exists() for each in own.parents):
            return None
        if (root := Path(run_uv(own, own, "workspace", "dir", quiet=False).strip())) not in own.parents:
            return None
        prefix = f"{own.relative_to(root).as_posix()}/"
        exclude = [f"/{glob.escape(prefix)}", *self._exclude, ".env"]
        outer = Project(root, exclude, self.selection, self._variables)
        outer.directory = prefix
        outer.contents |= self.contents
        outer.table["files"] |= {prefix + name: each for name, each in self.table["files"].items()}
        outer.table["links"] |= {prefix + name: each for name, each in self.table["links"].items()}
        return outer

    def _warn_about_unused(self, source: str | None) -> None:
        """Warn of dependency files that are ignored in favour of `source`."""
        unused = [*_OTHER_SOURCES, REQUIREMENTS, *([] if source else [PYTHON, "setup.py"])]
        advice = f"; to use its versions, list them in {REQUIREMENTS}"
        if source == PYPROJECT:
            advice += f" and run `uv add --dev -r {REQUIREMENTS}`"
        for name in filter(self._has, unused):
            if name != source:
                how = advice if source != REQUIREMENTS and name in {*_OTHER_SOURCES, REQUIREMENTS} else ""
                warn(f"{name} is not used; the job's libraries come from {source or 'the node'}{how}")
        names = [LOCK] if source else [LOCK, POETRY_LOCK, PYPROJECT, REQUIREMENTS]
        if outer := [each / name for each in self.root.parents for name in names if (each / name).exists()]:
            warn(f"{outer[0]} is not used; to use it, give --project {outer[0].parent}")

    def _lock(self, source: str | None) -> Project:
        """Resolve the dependencies in `source`, set `environment` and `table`, and return this project."""
        if source not in {LOCK, POETRY_LOCK}:
            self._warn_about_unused(source)
        if source is None:
            return self
        # Whether Poetry finds a package to install depends on these.
        modules = sorted(name for name in self.table["files"] if "/" not in name or "__init__" in name)
        cache_key = modules if source == POETRY_LOCK else []
        lock, requirements, *python = self._in_copy(self._resolve, source, *cache_key)
        packages = []
        versions = {}
        for editable, path, marker in _LOCAL.findall(requirements):
            if not path.startswith(".") or os.path.normpath(path).startswith(".."):
                raise InvalidInput(f"{self.root} depends on {path}, which is not a relative path inside it")
            packages.append(f"--editable={path}" if editable else path + marker)
            if self._uses_git([Path(path, name).as_posix() for name in _BUILD_FILES]):
                try:
                    name, version = self._in_copy(self._version, path, version_inputs(self.root))
                except InvalidInput as error:  # The nodes may have build tools that this host lacks.
                    warn(f"the package gets no version from git: {error}")
                    continue
                versions[packages[-1]] = version
                # Most backends take the version from this file, as in a source distribution.
                metadata = f"Metadata-Version: 2.2\nName: {name}\nVersion: {version}\n"
                self._put(Path(path, "PKG-INFO").as_posix(), metadata.encode())
        self.table["packages"] = packages
        if versions:
            self.table["versions"] = versions
        shared = filter(self._has, (PYPROJECT, PYTHON, self.directory + PYTHON))
        self.environment = {name: (self.root / name).read_bytes() for name in shared}
        if lock:
            self._put(LOCK, self.environment.setdefault(LOCK, lock.encode()))
        if not lock or self.directory or self._flags:  # Beside a lock, it keeps members' environments apart.
            self.environment[REQUIREMENTS] = _LOCAL.sub("", requirements).encode()
        if options := self._flags if lock else [f"--python={each}" for each in python if each]:
            self.environment[layout.UV_OPTIONS_FILE] = msgspec.json.encode(options)
        if self.directory and not self._flags:
            self._omit_other_members(lock, [path for _, path, _ in _LOCAL.findall(requirements)])
        return self

    def _omit_other_members(self, lock: str, packages: Sequence[str]) -> None:
        """Other users may read what is sent, so a self-contained member gets only the files that uv reads."""
        own = self.directory
        files = self.table["files"]
        links = {name: each for name, each in self.table["links"].items() if name.startswith(own)}
        paths = [*packages, *(str(Path(name).parent / target) for name, target in links.items())]
        paths += re.findall(r'registry = "([^":]+)"', lock)
        if re.search(rb"[\"']\.\./", (self.root / own / PYPROJECT).read_bytes()) or not all(
            Path(each).anchor or Path(os.path.normpath(each)).is_relative_to(own) for each in paths
        ):
            warn(f"the whole workspace {self.root} is sent, because {own} uses files outside itself")
            return
        kept = {
            n: each
            for n, each in files.items()
            if n.startswith(own) or n in _UV_FILES or Path(n).name == PYPROJECT
        }
        self.table["files"] = kept
        self.table["links"] = links
        self.contents = {sha256: self.contents[sha256] for sha256, _ in kept.values()}

    def _uses_git(self, names: Sequence[str]) -> bool:
        """Whether one of these files names a build plugin that takes the version from git."""
        files = (
            self.root / name for name in names if name.endswith(_BUILD_FILES) and name in self.table["files"]
        )
        return bool(self.commit) and any(_GIT_PLUGIN.search(each.read_bytes()) for each in files)

    def _in_copy(self, action: Callable[[str, Path], Sequence[str]], subject: str, *key: object) -> list[str]:
        """Return the cached result of an action on a copy of the files."""

        def call(empty: Path) -> bytes:
            """Copy the project's files into an empty directory, and return the action's result as JSON."""
            copy = share_history(self.root, empty) if self._uses_git([*self.table["files"]]) else empty
            for name in (*self.table["files"], *self.table["links"]):
                (copy / name).parent.mkdir(parents=True, exist_ok=True)
                if os.path.lexists(self.root / name):
                    shutil.copy(self.root / name, copy / name, follow_symlinks=False)
            return msgspec.json.encode(action(subject, copy))

        files = sorted(
            (name, each[0]) for name, each in self.table["files"].items() if name.endswith(_AFFECTS_LOCK)
        )
        key = (subject, files, *filter(None, (self.directory, self._flags, self._variables)), *key)
        return msgspec.json.decode(resolve_once(key, call), type=list[str])

    def _version(self, path: str, copy: Path) -> Sequence[str]:
        """Return the name and version of a local package."""
        run_uv(self.root / path, copy, "build", "--sdist", "--out-dir=.raftos", path, env=self._variables)
        return next(copy.glob(".raftos/*-*")).name.removesuffix(".tar.gz").rsplit("-", 1)

    def _resolve(self, source: str, copy: Path) -> Sequence[str]:
        """Return the text of `uv.lock`, the requirements, and for Poetry the required Python."""
        subject = self.root / source
        options = ["--no-header", "--no-annotate", *self._flags]
        uv = functools.partial(
            run_uv, subject if self._has(source) else self.root, copy / self.directory, env=self._variables
        )
        if self.selection.package and source not in {LOCK, PYPROJECT}:
            raise InvalidInput(f"--package needs a uv workspace, and {self.root} is not in one")
        if source == POETRY_LOCK:
            requirements, python = export_poetry(uv, copy, self._flags)
            return "", requirements, "" if self._has(PYTHON) else python
        if source == REQUIREMENTS:
            # This also checks `requires-python`.
            found = uv("python", "find", "--show-version", quiet=False)
            options += ["--universal", "--emit-index-url", "--emit-find-links"]
            if self._has(source):
                options.append(source)
            version = found.strip() if self._has(PYTHON) else OLDEST_PYTHON
            own = [*filter(self._has, _BUILD_FILES)][:1] if any(self.selection.extras) else []
            return "", uv("pip", "compile", *options, "--python-version", version, *own) + "-e .\n" * len(own)
        if source == PYPROJECT and "requires-python" not in read_text(
            copy / self.directory / source, MAX_FILE_BYTES
        ):
            warn(f"{subject} has no `requires-python`, so nodes need at least this machine's version")
        if source == LOCK:
            options.insert(0, "--locked")
        exported = uv("export", *options, "--no-hashes")
        return (copy / LOCK).read_bytes().decode(), exported
