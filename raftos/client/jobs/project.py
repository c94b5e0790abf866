"""Packages a project: its files, and its dependencies locked by uv. Blocks, and sends nothing.

uv works on a copy of the files that are sent, so it checks what the nodes get and changes nothing here.
"""

from __future__ import annotations

import functools
import hashlib
import os
import re
import shutil
import stat
from collections.abc import Sequence
from pathlib import Path

import msgspec

from raftos.client.files.excludes import Excludes
from raftos.client.jobs.resolver import OLDEST_PYTHON, resolve_once, run_uv
from raftos.client.jobs.tree import project_files
from raftos.common.documents import parse_toml
from raftos.common.textinput import read_text, warn
from raftos.errors import InvalidInput
from raftos.launcher import layout

MAX_FILE_BYTES = 4 << 20
LOCK, PYPROJECT, REQUIREMENTS, PYTHON = "uv.lock", "pyproject.toml", "requirements.txt", ".python-version"
_UNSUPPORTED = ("poetry.lock", "pdm.lock", "Pipfile", "environment.yml", "pixi.toml", "pylock.toml")
_AFFECTS_LOCK = (".toml", ".lock", ".txt", ".in", ".cfg", ".whl", "setup.py", PYTHON)
_LOCAL = re.compile(r"(?m)^(-e )?((?:[./]|file:).*?)( ;.*)?$\n?")
"""A requirement that is a path, with its marker."""


class Project:
    """Raises InvalidInput, OSError."""

    def __init__(self, root: Path, exclude: Sequence[str]) -> None:
        if not root.is_dir():
            raise InvalidInput(f"the project {root} is not a directory")
        self.root = root
        self.contents: dict[str, bytes | Path] = {}
        self.table = layout.Project(files={}, links={}, packages=[])
        for name, found in project_files(root, Excludes(exclude)).items():
            if stat.S_ISLNK(found.st_mode):
                self.table["links"][name] = (root / name).readlink().as_posix()
                continue
            with (path := root / name).open("rb", buffering=0) as file:
                sha256 = hashlib.file_digest(file, "sha256").hexdigest()
            self.contents[sha256] = path
            self.table["files"][name] = (sha256, bool(found.st_mode & 0o100))

    @functools.cached_property
    def environment(self) -> dict[str, bytes]:
        """The files from which a node builds the environment, if any. Also completes `table`."""
        files = self.table["files"]
        if (source := self._source()) is None:
            return {}
        key = sorted((name, entry[0]) for name, entry in files.items() if name.endswith(_AFFECTS_LOCK))
        resolved = resolve_once((source, key), lambda directory: self._resolve(source, directory))
        lock, requirements = msgspec.json.decode(resolved, type=tuple[str, str])
        for editable, path, marker in _LOCAL.findall(requirements):
            if not path.startswith(".") or os.path.normpath(path).startswith(".."):
                raise InvalidInput(f"{self.root} depends on {path}, which is not a relative path inside it")
            self.table["packages"].append(f"--editable={path}" if editable else path + marker)
        shared = {name: (self.root / name).read_bytes() for name in (PYPROJECT, PYTHON) if self._has(name)}
        if source == REQUIREMENTS:
            return {**shared, REQUIREMENTS: _LOCAL.sub("", requirements).encode()}
        files[LOCK] = (hashlib.sha256(lock.encode()).hexdigest(), False)
        self.contents[files[LOCK][0]] = lock.encode()
        return {**shared, LOCK: lock.encode()}

    def _has(self, name: str) -> bool:
        return name in self.table["files"] or name in self.table["links"]

    def _source(self) -> str | None:
        """The file that defines the dependencies. Warns about those that are not used."""
        try:
            document = parse_toml(
                read_text(self.root / PYPROJECT, MAX_FILE_BYTES) if self._has(PYPROJECT) else ""
            )
        except InvalidInput as error:
            raise InvalidInput(f"{self.root / PYPROJECT}: {error}") from error
        project = document.get("project")
        declared = isinstance(project, dict) and (
            project.get("dependencies") or "dependencies" in str(project.get("dynamic"))
        )
        if self._has(LOCK):
            source: str | None = LOCK
        elif self._has(REQUIREMENTS) and not declared:
            source = REQUIREMENTS
        else:
            source = PYPROJECT if document.keys() & {"project", "dependency-groups"} else None
        for name in (LOCK, PYPROJECT, REQUIREMENTS, PYTHON):
            if (self.root / name).exists() and not self._has(name):
                warn(f"{self.root / name} is git-ignored or excluded, so the job does not use it")
        unused = [*_UNSUPPORTED, REQUIREMENTS, *([] if source else [PYTHON, "setup.py"])]
        if not source and "'poetry':" in str(document.get("tool")):
            unused.append(PYPROJECT)
        for name in [] if source == LOCK else filter(self._has, unused):
            if name != source:
                warn(f"{name} is not used; the job's libraries come from {source or 'the node'}")
        if source != LOCK and (outer := [each for each in self.root.parents if (each / LOCK).exists()]):
            warn(f"{outer[0] / LOCK} is not used; for a workspace, give --project {outer[0]}")
        return source

    def _resolve(self, source: str, directory: Path) -> bytes:
        for name in (*self.table["files"], *self.table["links"]):
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(self.root / name, directory / name, follow_symlinks=False)
        subject, options = self.root / source, ["--no-header", "--no-annotate"]
        if source == REQUIREMENTS:
            # This also checks `requires-python`.
            found = run_uv(subject, directory, "python", "find", "--show-version", quiet=False)
            options += ["--universal", "--emit-index-url", "--emit-find-links"]
            version = found.strip() if self._has(PYTHON) else OLDEST_PYTHON
            compiled = run_uv(
                subject, directory, "pip", "compile", *options, "--python-version", version, source
            )
            return msgspec.json.encode(("", compiled))
        if source == PYPROJECT and "requires-python" not in read_text(subject, MAX_FILE_BYTES):
            warn(f"{subject} has no `requires-python`, so nodes need at least this machine's version")
        check = ["--locked"] if source == LOCK else []
        exported = run_uv(subject, directory, "export", *check, *options, "--no-hashes")
        return msgspec.json.encode(((directory / LOCK).read_bytes().decode(), exported))
