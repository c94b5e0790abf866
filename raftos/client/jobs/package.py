"""Turns a script and its inputs into a manifest and contents named by hash. Blocks, and sends nothing."""

from __future__ import annotations

import hashlib
import os
import posixpath
from collections.abc import Iterator, Sequence
from pathlib import Path, PurePosixPath

import msgspec

from raftos.bundled import catalog
from raftos.client.jobs.script import read_script
from raftos.client.options.spec import finished
from raftos.common.portable import IS_WINDOWS
from raftos.errors import InvalidInput, TooLarge
from raftos.launcher import layout
from raftos.state.domains.tasks.spec import Spec

MAX_INPUTS = 100_000
ITEMS_PER_SHARD = 200
LOST_AFTER_MS = 60_000
"""So that a short loss of quorum does not discard a job's work."""


class Package:
    """A job that is ready to upload. Without a script, `args` is a command that exists on the nodes.

    Paths are relative to `directory`. An input outside it appears under its last component, and arguments
    and items that name it are changed to match. Paths under `provided` exist only in the task. Packages
    that share `hashes` read each input once. Raises InvalidInput.
    """

    def __init__(
        self,
        script: str | Path | None,
        args: Sequence[str] = (),
        inputs: Sequence[str | Path] = (),
        *,
        items: Sequence[str] | None = None,
        keep_logs: bool = False,
        directory: Path = Path(),
        provided: tuple[str, ...] = (),
        hashes: dict[Path, str] | None = None,
    ) -> None:
        if isinstance(args, str) or isinstance(inputs, str):
            raise TypeError("args and inputs must be lists, not strings")
        self.contents: dict[str, bytes | Path] = {}
        self.sources: dict[str, Path] = {}
        """The local path of each input, by its name in the task."""
        self._has_script = script is not None
        self._directory = directory.resolve()
        self._hashes = {} if hashes is None else hashes
        self._roots: dict[Path, Path] = {}
        self._manifest = layout.Manifest(
            files={}, shards=[], environment={}, python=False, keep_logs=keep_logs
        )
        self.bundled = None if (directory / str(script)).is_file() else catalog.JOBS.get(str(script))
        try:
            for each in inputs:
                self._add_input(each)
            for name in _bundled_inputs(self.bundled, args, items):
                if not name.startswith(provided) and self._translate(name) not in self.sources:
                    self._add_input(name)
            program = [] if script is None else self._add_script(script)
            self.command = [*program, *map(self._translate, args)]
            self.items = None if items is None else [*map(self._translate, items)]
            self._distribute_inputs()
            self.sha256 = self._add(msgspec.json.encode(self._manifest, order="sorted"))
        except OSError as error:
            raise InvalidInput(f"cannot read {error.filename}: {error.strerror}") from error
        except UnicodeEncodeError as error:
            raise InvalidInput(f"the name {error.object!r} is not valid UTF-8") from error

    def spec(self, folder: str, base: Spec) -> Spec:
        """`base`, changed to run this job once its contents are in `folder`. Raises InvalidInput."""
        if base.image is not None and (self._manifest["environment"] or self.bundled):
            raise InvalidInput("libraries cannot be installed in a container; put them in the image")
        if base.cwd is not None and (base.image is None or self._has_script):
            raise InvalidInput("a job runs in a private directory with its inputs; omit --cwd")
        if clashes := base.secret_files.keys() & {*self.sources, *self._manifest["files"]}:
            raise InvalidInput(f"the secret file {min(clashes)} has the name of an input; choose another")
        labels = [layout.LAUNCHER_LABEL, *([layout.UV_LABEL] if self._manifest["environment"] else [])]
        spec = msgspec.structs.replace(
            base,
            argv=(layout.PROGRAM, f"{folder}/{self.sha256}", *self.command),
            where={**base.where, **dict.fromkeys(labels, "yes")},
            access=base.access if base.launcher_token else base.access or "user",
            cwd=layout.CONTAINER_INPUTS if base.image and self._has_script else base.cwd,
            lost_after_ms=base.lost_after_ms or LOST_AFTER_MS,
        )
        return finished(spec)

    def _add(self, content: bytes | Path) -> str:
        if isinstance(content, Path):
            if content not in self._hashes:
                with content.open("rb") as file:
                    self._hashes[content] = hashlib.file_digest(file, "sha256").hexdigest()
            sha256 = self._hashes[content]
        else:
            sha256 = hashlib.sha256(content).hexdigest()
        self.contents[sha256] = content
        return sha256

    def _absolute(self, path: str | Path) -> Path:
        return Path(os.path.normpath(self._directory / path))

    def _name_of(self, path: Path) -> Path:
        return path.relative_to(self._directory if path.is_relative_to(self._directory) else path.parent)

    def _add_input(self, given: str | Path) -> None:
        root = self._absolute(given)
        if not given or not root.exists():
            raise InvalidInput(f"the input {str(given)!r} does not exist")
        self._roots[root] = self._name_of(root)
        for name, path in _walk(self._roots[root], root):
            if (other := self.sources.setdefault(name, path)) != path:
                raise InvalidInput(f"the inputs {other} and {path} would both be named {name}; rename one")
            if len(self.sources) > MAX_INPUTS:
                raise TooLarge(f"a job has at most {MAX_INPUTS:,} input files; pack them into archives")

    def _add_script(self, given: str | Path) -> list[str]:
        file = self.bundled.file if self.bundled else self._absolute(given)
        if not file.exists():
            raise InvalidInput(f"the script {given} does not exist; `raftos run --list` shows bundled jobs")
        in_task = self._name_of(self._absolute(self._translate(str(file))))
        name = file.name if self.bundled else in_task.as_posix()
        if "{}" in name or self.sources.pop(name, file) != file:
            raise InvalidInput(f"the script {given} has the name of an input, or {{}} in its name; rename it")
        script = read_script(file)
        files = {name: script.content, **(catalog.libraries() if self.bundled else {})}
        self._manifest["files"] = {key: (self._add(each), True) for key, each in files.items()}
        self._manifest["environment"] = {
            key: (self._add(each), False) for key, each in script.environment.items()
        }
        self._manifest["python"] = script.is_python
        return [*script.interpreter, f"./{name}"]

    def _translate(self, word: str) -> str:
        if word.startswith(("/", "../")) or self._is_windows_path(word):
            path = self._absolute(word)
            for root in (path, *path.parents):
                if root in self._roots:
                    return (self._roots[root] / path.relative_to(root)).as_posix()
        return word

    def _is_windows_path(self, word: str) -> bool:
        """Other words with a backslash, such as regular expressions, must stay as they are."""
        if not IS_WINDOWS or not {"\\", ":"} & set(word):
            return False
        path = self._absolute(word)
        return os.path.lexists(path.parent if "{}" in path.name and "\\" in word else path)

    def _distribute_inputs(self) -> None:
        """Give each input to the items that name it or one of its directories, or else to all tasks."""
        spellings: dict[str, set[str]] = {}
        for item in self.items or ():
            spellings.setdefault(posixpath.normpath(item), set()).add(item)
        own: dict[str, layout.FileTable] = {}
        for name, path in self.sources.items():
            entry = ("", False) if path.is_dir() else (self._add(path), bool(path.stat().st_mode & 0o100))
            owners = [
                item for each in (name, *PurePosixPath(name).parents) for item in spellings.get(str(each), ())
            ]
            for table in [own.setdefault(item, {}) for item in owners] or [self._manifest["files"]]:
                table[name] = entry
        shards: list[dict[str, layout.FileTable]] = [{} for _ in range(0, len(own), ITEMS_PER_SHARD)]
        for item, table in own.items():
            shards[layout.shard_of(item, len(shards))][item] = table
        self._manifest["shards"] = [self._add(msgspec.json.encode(each, order="sorted")) for each in shards]


def _bundled_inputs(
    job: catalog.BundledJob | None, args: Sequence[str], items: Sequence[str] | None
) -> list[str]:
    """The files that a bundled job's first argument names."""
    if job is None or not job.takes_file or {"-h", "--help"} & set(args):
        return []
    if not args or args[0].startswith("-"):
        raise InvalidInput(f"name the file first: raftos run {job.name} {job.usage}")
    return [args[0].replace("{}", item) for item in items or ["{}"]]


def _walk(name: Path, path: Path) -> Iterator[tuple[str, Path]]:
    """The files and empty directories under a path, with their names in the task."""
    pending = [(name, path)]
    while pending:
        name, path = pending.pop()
        if not (path.is_file() or path.is_dir()):
            raise InvalidInput(f"the input {path} is a broken link or a special file")
        entries = [] if path.is_file() else list(path.iterdir())
        if not entries:
            yield name.as_posix(), path
        for entry in reversed(entries):
            if entry.is_symlink() and entry.is_dir():
                raise InvalidInput(f"{entry} is a link to a directory; name the inputs beside it separately")
            pending.append((name / entry.name, entry))
