"""Packages a project: its files, and its dependencies locked by uv. Blocks, and sends nothing.

uv works on a copy of the files that are sent, so it checks what the nodes get and changes nothing here.
Any file can affect the requirements, so they are resolved for every job. The last result only keeps the
versions that the project leaves open.
"""

from __future__ import annotations

import functools
import glob
import hashlib
import os
import re
import shutil
import stat
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from raftos.client.files.excludes import Excludes
from raftos.client.jobs.checkout import commit_of, share_history, version_inputs
from raftos.client.jobs.foreign_locks import PDM_LOCK, reject_foreign_locks, require_current_export
from raftos.client.jobs.poetry import export_poetry
from raftos.client.jobs.pylock import PYLOCK, export_pylock
from raftos.client.jobs.requirements import (
    LocalPackage,
    anchor_find_links,
    pin_local_wheels,
    pins_of,
    split_local,
    wheels_in,
)
from raftos.client.jobs.resolver import OLDEST_PYTHON, read_resolved, resolve_once, run_uv, store_resolved
from raftos.client.jobs.tree import project_files
from raftos.common.documents import parse_toml
from raftos.common.textinput import read_text, warn
from raftos.errors import InvalidInput
from raftos.launcher import layout

MAX_FILE_BYTES = 4 << 20
MAX_LOCK_BYTES = 64 << 20
"""A lock lists every wheel of every platform."""
LOCK = "uv.lock"
PYPROJECT = "pyproject.toml"
REQUIREMENTS = "requirements.txt"
PYTHON = ".python-version"
POETRY_LOCK = "poetry.lock"
_BUILD_FILES = ("setup.py", "setup.cfg", PYPROJECT)
_UV_FILES = (LOCK, PYTHON, "uv.toml")
_GIT_PLUGIN = re.compile(rb"[-_\"']scm\b|hatch[-_]vcs|(dynamic|git)[-_]versioning|versioningit")
_OTHER_SOURCES = (PDM_LOCK, "Pipfile", "environment.yml", "pixi.toml")
_DECLARATIONS = (".toml", ".lock", ".txt", ".in", ".cfg", ".whl", "setup.py", PYTHON)
"""After an edit of such a file, a project without a lock gets the newest versions."""
_LOCAL_INDEX = re.compile(r'registry = "([^":]+)"')
"""In `uv.lock`, a directory of wheels."""
_WHEELS_FILE = "wheels.json"
"""Among an environment's files: the hashes of its local wheels, which `uv.lock` lacks."""
_PINS_FILE = ".raftos-pins.txt"
"""In the copy: the output of `uv pip compile`, which prefers the versions that it finds there."""


class _Resolved(NamedTuple):
    lock: str
    """The text of `uv.lock`, if nodes install from one."""
    requirements: str
    python: str = ""
    """The required Python, if uv would not find it in the project."""
    poetry_lock: str = ""
    """The lock that was created for a Poetry project without one."""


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
        for name in (LOCK, POETRY_LOCK, PYLOCK):
            self._add_if_ignored(name)
        for name in (PYPROJECT, PYTHON):
            if (self.root / name).exists() and not self._has(name):
                warn(f"{self.root / name} is git-ignored or excluded, so the job does not use it")
        source = self.source()
        if source == LOCK:
            return self._lock(LOCK)
        if self._has(POETRY_LOCK):
            return self._lock(POETRY_LOCK)
        if source != REQUIREMENTS or self._flags:
            if self._is_poetry() and "project" not in self._document and not self._has(PYLOCK):
                source = POETRY_LOCK
            elif workspace := self._workspace():
                return workspace.lock_workspace()
        return self._lock(self._source_of_versions(source))

    def _source_of_versions(self, source: str | None) -> str | None:
        """Return the file that pins the versions of `source`, or else `source`. Raises InvalidInput."""
        if self._has(PYLOCK):
            return PYLOCK
        if self._has(REQUIREMENTS):
            return source if source == PYPROJECT and self._declares_requirements() else REQUIREMENTS
        if self._is_wanted(REQUIREMENTS):  # It is not added as a lock is, because it may have a password.
            raise InvalidInput(
                f"{self.root / REQUIREMENTS} is git-ignored, so the job would not get its versions; run "
                f"`git add --force {REQUIREMENTS}`, or give --exclude {REQUIREMENTS}"
            )
        reject_foreign_locks(self.root, self._is_wanted)
        return source

    def lock_workspace(self) -> Project:
        """Lock a uv workspace, and return it.

        As `uv run` does, this updates a stale lock, though only the copy.
        """
        self._add_if_ignored(LOCK)
        if not self._has(LOCK):
            for name in filter(self._has, {PYLOCK, self.directory + PYLOCK}):
                raise InvalidInput(
                    f"a workspace cannot use {name}; run `uv lock`, or give --exclude {PYLOCK}"
                )
            reject_foreign_locks(self.root, self._is_wanted)
            return self._lock(PYPROJECT)
        with suppress(InvalidInput):
            return self._lock(LOCK)
        self._lock(PYPROJECT)
        warn(f"{self.root / LOCK} is stale, so the job's versions may differ from it")
        return self

    def source(self) -> str | None:
        """Return the file that defines the dependencies, apart from a workspace or Poetry."""
        if self._has(LOCK):
            return LOCK
        if (self._has(REQUIREMENTS) and not self._declares_dependencies()) or (
            self._flags and not self._document.get("project")
        ):
            return REQUIREMENTS
        return PYPROJECT if self._document.keys() & {"project", "dependency-groups"} else None

    def _declares_dependencies(self) -> bool:
        project = self._document.get("project")
        return isinstance(project, dict) and bool(
            project.get("dependencies") or "dependencies" in str(project.get("dynamic"))
        )

    def _declares_requirements(self) -> bool:
        """Whether the build backend takes the dependencies from `requirements.txt`, so that uv reads it."""
        tools = self._document.get("tool", {})
        of_setuptools = tools.get("setuptools", {}).get("dynamic", {}).get("dependencies")
        of_hatch = tools.get("hatch", {}).get("metadata", {}).get("hooks")
        return repr(REQUIREMENTS) in str([of_setuptools, of_hatch])

    @functools.cached_property
    def _document(self) -> dict[str, Any]:
        """The parsed `pyproject.toml`; empty if there is none."""
        return self._read_toml(PYPROJECT, MAX_FILE_BYTES) if self._has(PYPROJECT) else {}

    def _read_toml(self, name: str, limit_bytes: int) -> dict[str, Any]:
        try:
            return parse_toml(read_text(self.root / name, limit_bytes))
        except InvalidInput as error:
            raise InvalidInput(f"{self.root / name}: {error}") from error

    def _is_package(self) -> bool:
        """Whether uv and PDM install the project itself."""
        tools = self._document.get("tool", {})
        chosen = tools.get("uv", {}).get("package", tools.get("pdm", {}).get("distribution"))
        return "project" in self._document and (
            "build-system" in self._document if chosen is None else chosen
        )

    def _is_poetry(self) -> bool:
        tools = self._document.get("tool")
        return isinstance(tools, dict) and "poetry" in tools

    def _has(self, name: str) -> bool:
        """Whether a file or link is among those that are sent."""
        return name in self.table["files"] or name in self.table["links"]

    def _is_wanted(self, name: str) -> bool:
        """Whether the root has this file, and no option excludes it. Git may ignore it."""
        return (self.root / name).is_file() and not Excludes(self._exclude).match(f"/{name}", is_folder=False)

    def _add_if_ignored(self, name: str) -> None:
        """Send a lock that only git ignores, because its tool uses it all the same."""
        if self._is_wanted(name) and not self._has(name):
            self._put(name, (self.root / name).read_bytes())
            self.ignored = [each for each in self.ignored if each != name]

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
        if source == PYPROJECT and self._declares_requirements():
            unused.remove(REQUIREMENTS)
        if source in {PYLOCK, REQUIREMENTS}:
            unused.remove(PDM_LOCK)  # Its export is checked against it.
        for name in filter(self._has, unused):
            if name != source:
                warn(f"{name} is not used; the job's libraries come from {source or 'the node'}")
        names = [LOCK] if source else [LOCK, POETRY_LOCK, PYPROJECT, REQUIREMENTS]
        if outer := [each / name for each in self.root.parents for name in names if (each / name).exists()]:
            warn(f"{outer[0]} is not used; to use it, give --project {outer[0].parent}")

    def _lock(self, source: str | None) -> Project:
        """Resolve the dependencies in `source`, set `environment` and `table`, and return this project."""
        if source not in {LOCK, POETRY_LOCK}:
            self._warn_about_unused(source)
        if source is None:
            return self
        if self.selection.package and source not in {LOCK, PYPROJECT}:
            raise InvalidInput(f"--package needs a uv workspace, and {self.root} is not in one")
        manifest = self.root / self.directory / PYPROJECT
        if source == PYPROJECT and "requires-python" not in read_text(manifest, MAX_FILE_BYTES):
            warn(f"{manifest} has no `requires-python`, so nodes need at least this machine's version")
        resolved = self._resolve_again(source)
        if source in {PYLOCK, REQUIREMENTS} and self._is_wanted(PDM_LOCK):
            pdm_lock = self._read_toml(PDM_LOCK, MAX_LOCK_BYTES)
            require_current_export(self.root / source, resolved.requirements, pdm_lock)
        requirements, packages = split_local(resolved.requirements, self.root)
        self._add_packages(packages)
        self._set_environment(resolved._replace(requirements=requirements))
        if self.directory and not self._flags:
            self._omit_other_members(resolved.lock, [each.path for each in packages])
        return self

    def _add_packages(self, packages: Sequence[LocalPackage]) -> None:
        """List the packages that each task installs, with the versions that they get from git."""
        versions = {}
        for package in packages:
            path = package.path
            if self._uses_git([Path(path, name).as_posix() for name in _BUILD_FILES]):
                try:
                    name, version = self._version(path)
                except InvalidInput as error:  # The nodes may have build tools that this host lacks.
                    warn(f"the package gets no version from git: {error}")
                    continue
                versions[package.argument] = version
                # Most backends take the version from this file, as in a source distribution.
                metadata = f"Metadata-Version: 2.2\nName: {name}\nVersion: {version}\n"
                self._put(Path(path, "PKG-INFO").as_posix(), metadata.encode())
        self.table["packages"] = [each.argument for each in packages]
        if versions:
            self.table["versions"] = versions

    def _set_environment(self, resolved: _Resolved) -> None:
        """Choose the files from which a node builds its cached environment, and which are its key."""
        lock = resolved.lock
        hashes = {name: sha256 for name, (sha256, _) in self.table["files"].items()}
        shared = filter(self._has, (PYPROJECT, PYTHON, self.directory + PYTHON))
        self.environment = {name: (self.root / name).read_bytes() for name in shared}
        if not lock or self.directory or self._flags:  # Beside a lock, it keeps members' environments apart.
            self.environment[REQUIREMENTS] = pin_local_wheels(
                resolved.requirements, self.root, hashes
            ).encode()
        options = [f"--python={resolved.python}"] if resolved.python else []
        if lock:
            self._put(LOCK, self.environment.setdefault(LOCK, lock.encode()))
            wheels = wheels_in(_LOCAL_INDEX.findall(lock), hashes)
            used = {
                name: wheels[name, each]
                for name, each in pins_of(resolved.requirements)
                if (name, each) in wheels
            }
            if used:
                self.environment[_WHEELS_FILE] = msgspec.json.encode(used)
            # uv's own cache knows such a wheel only by its name and version.
            options = [*self._flags, *(f"--reinstall-package={name}" for name in used)]
        if options:
            self.environment[layout.UV_OPTIONS_FILE] = msgspec.json.encode(options)

    def _omit_other_members(self, lock: str, packages: Sequence[str]) -> None:
        """Other users may read what is sent, so a self-contained member gets only the files that uv reads."""
        own = self.directory
        files = self.table["files"]
        links = {name: each for name, each in self.table["links"].items() if name.startswith(own)}
        paths = [*packages, *(str(Path(name).parent / target) for name, target in links.items())]
        paths += _LOCAL_INDEX.findall(lock)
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

    def _copy_into(self, empty: Path) -> Path:
        """Copy the files that are sent into an empty directory, and return the root of the copy."""
        copy = share_history(self.root, empty) if self._uses_git([*self.table["files"]]) else empty
        for name in (*self.table["files"], *self.table["links"]):
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            if os.path.lexists(self.root / name):
                shutil.copy(self.root / name, copy / name, follow_symlinks=False)
        return copy

    def _cache_key(self, subject: str, *more: object) -> tuple[object, ...]:
        files = sorted(
            (name, each[0]) for name, each in self.table["files"].items() if name.endswith(_DECLARATIONS)
        )
        return (subject, files, *filter(None, (self.directory, self._flags, self._variables)), *more)

    def _version(self, path: str) -> list[str]:
        """Return the name and version of a local package."""

        def build(empty: Path) -> bytes:
            copy = self._copy_into(empty)
            run_uv(self.root / path, copy, "build", "--sdist", "--out-dir=.raftos", path, env=self._variables)
            return msgspec.json.encode(
                next(copy.glob(".raftos/*-*")).name.removesuffix(".tar.gz").rsplit("-", 1)
            )

        key = self._cache_key(path, version_inputs(self.root))
        return msgspec.json.decode(resolve_once(key, build), type=list[str])

    def _resolve_again(self, source: str) -> _Resolved:
        """Resolve today's requirements, with the last result's versions where they still fit."""
        if source == PYLOCK:
            return self._export_pylock()
        # Whether Poetry finds a package to install depends on these.
        modules = sorted(name for name in self.table["files"] if "/" not in name or "__init__" in name)
        key = self._cache_key(source, *(modules if source == POETRY_LOCK else ()))
        stored = read_resolved(key)
        last = _Resolved(*msgspec.json.decode(stored)) if stored else None
        if last and source == POETRY_LOCK and self._has(source):
            return last  # Poetry takes seconds, and exports only what its lock has.
        if last:
            with suppress(InvalidInput):  # An unchanged project needs no index, which may be down.
                if self._resolve_copy(source, last, {"UV_OFFLINE": "1"}) == last:
                    return last
        resolved = self._resolve_copy(source, last, {})
        if resolved != last:
            store_resolved(key, msgspec.json.encode(resolved))
        return resolved

    def _resolve_copy(self, source: str, last: _Resolved | None, settings: dict[str, str]) -> _Resolved:
        with tempfile.TemporaryDirectory() as directory:
            copy = self._copy_into(Path(directory))
            if last:
                preferred = {LOCK: last.lock, POETRY_LOCK: last.poetry_lock}
                preferred[_PINS_FILE] = last.requirements
                if self._has(source):
                    preferred.pop(source, None)
                for name, text in preferred.items():
                    if text:
                        (copy / name).unlink(missing_ok=True)  # It may be a link to the user's file.
                        (copy / name).write_bytes(text.encode())
            subject = self.root / source if self._has(source) else self.root
            uv = functools.partial(run_uv, subject, copy / self.directory, env=self._variables | settings)
            return _Resolved(*self._resolve(source, copy, uv))

    def _resolve(self, source: str, copy: Path, uv: Callable[..., str]) -> _Resolved:
        """Export or compile the requirements. `uv` runs in `copy`."""
        options = ["--no-header", "--no-annotate", *self._flags]
        if source == POETRY_LOCK:
            is_locked = self._has(source)
            requirements, python = export_poetry(uv, copy, self._flags, is_locked=is_locked)
            created = "" if is_locked else (copy / source).read_text("utf-8")
            return _Resolved("", requirements, "" if self._has(PYTHON) else python, created)
        if source == REQUIREMENTS:
            return _Resolved("", self._compile(uv, options))
        if source == LOCK:
            options.insert(0, "--locked")
        exported = uv("export", *options, "--no-hashes")
        return _Resolved((copy / LOCK).read_bytes().decode(), exported)

    def _compile(self, uv: Callable[..., str], options: list[str]) -> str:
        """Resolve `requirements.txt` together with what the project declares, so that both hold."""
        # This also checks `requires-python`.
        found = uv("python", "find", "--show-version", quiet=False)
        version = found.strip() if self._has(PYTHON) else self._oldest_python()
        options = [
            *options,
            "--universal",
            "--emit-index-url",
            "--emit-find-links",
            f"--python-version={version}",
        ]
        sources = [*filter(self._has, [REQUIREMENTS])]
        is_installed = False
        if self._declares_dependencies():
            self._reject_explicit_indexes()
            sources.append(PYPROJECT)
            is_installed = self._is_package()
            options += [f"--group={name}" for name in self._default_groups()]
        elif any(self.selection.extras):
            sources += [*filter(self._has, _BUILD_FILES)][:1]
            is_installed = any(map(self._has, _BUILD_FILES))
        compiled = uv("pip", "compile", *options, f"--output-file={_PINS_FILE}", *sources, quiet=False)
        compiled = anchor_find_links(compiled, self.root, REQUIREMENTS)
        if not re.search(r"(?m)^--index-url ", compiled):  # uv does not repeat this option.
            compiled = f"--no-index\n{compiled}"
        return self._with_itself(compiled) if is_installed else compiled

    def _reject_explicit_indexes(self) -> None:
        """Raise InvalidInput if an index serves only chosen packages, which requirements cannot express."""
        indexes = self._document.get("tool", {}).get("uv", {}).get("index", ())
        if any(each.get("explicit") for each in indexes):
            raise InvalidInput(
                f"{self.root / PYPROJECT} has an explicit index, which a job can use only through {LOCK}; "
                f"run `uv add -r {REQUIREMENTS}`, or give --exclude {REQUIREMENTS}"
            )

    def _default_groups(self) -> list[str]:
        """Return the dependency groups that `uv run` installs."""
        settings = self._document.get("tool", {}).get("uv", {})
        groups = {*self._document.get("dependency-groups", ())}
        if "dev-dependencies" in settings:
            groups.add("dev")
        chosen = settings.get("default-groups", groups & {"dev"})
        return sorted(groups if chosen == "all" else chosen)

    def _oldest_python(self) -> str:
        """Return the oldest version that both raftos and the project's `requires-python` allow."""
        required = str(self._document.get("project", {}).get("requires-python"))
        bounds: list[str] = [OLDEST_PYTHON, *re.findall(r"[>~=]=\s*(\d+(?:\.\d+)*)", required)]
        return max(bounds, key=lambda each: [*map(int, each.split("."))])

    def _export_pylock(self) -> _Resolved:
        document = self._read_toml(PYLOCK, MAX_LOCK_BYTES)
        requirements, python = export_pylock(document, self.selection.extras, self.selection.groups)
        if self._is_package():
            requirements = self._with_itself(requirements)
        return _Resolved("", requirements, "" if self._has(PYTHON) else python)

    def _with_itself(self, requirements: str) -> str:
        """Add the project's own package, unless the requirements have it."""
        _, packages = split_local(requirements, self.root)
        return requirements if any(each.path == "." for each in packages) else f"{requirements}-e .\n"
