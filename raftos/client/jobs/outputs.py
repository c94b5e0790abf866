"""Downloads the outputs of accepted attempts into one directory, and never outside it."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import msgspec

from raftos.client.core import Core
from raftos.client.files import AsyncFiles
from raftos.client.files.batch_transfers import download_many
from raftos.client.files.local_names import LocalNames
from raftos.client.files.staging import Staging
from raftos.client.jobs.replaced_files import ReplacedFiles
from raftos.client.tasks import AsyncTasks
from raftos.client.tasks.output import WINDOW, gather
from raftos.common.textinput import warn
from raftos.common.wording import first_messages
from raftos.errors import Conflict, InvalidInput, NotFound, RaftosError
from raftos.launcher.layout import (
    CHECKPOINT_FOLDER,
    FAILED,
    MODES_SUFFIX,
    MOVED_MARKER,
    PATH_CHANGED,
    Modes,
)
from raftos.state.domains.tasks.types import Task

SHOWN_PROBLEMS = 10


def may_have_outputs(task: Task) -> bool:
    """Whether a task has ended in a way that stores its outputs.

    The launcher fails a finished program whose outputs it could store only in part.
    """
    return task.state == "succeeded" or (task.state == "failed" and task.exit_code == FAILED)


def check_directory(directory: str | Path, *, updates: bool = False) -> None:
    """Raise InvalidInput unless the directory is writable or can be created, and would get all outputs."""
    if updates:
        raise InvalidInput("--output-dir would miss the items that --update skips; use `raftos fs get -r`")
    path = Path(directory).absolute()
    existing = next(each for each in (path, *path.parents) if os.path.lexists(each))
    if not (existing.is_dir() and os.access(existing, os.W_OK | os.X_OK)):
        raise InvalidInput(f"cannot write outputs to {directory}: {existing} is not a writable directory")


class Destinations:
    """Chooses a local path for each output. A name that is taken moves to the subdirectory `task-ID`."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._real = directory.resolve()
        self._names = LocalNames()
        self._files: dict[Path, str] = {}
        self._folders: dict[Path, str] = {}
        self.problems: list[RaftosError] = []

    def choose(self, task: str, name: str) -> Path | None:
        """Reserve and return the local path of a task's output; None, with a problem, if it is unsafe."""
        if problem := LocalNames().reserve(name):  # Before Windows interprets it as a path.
            self.problems.append(RaftosError(f"{name} was not fetched: {problem}"))
            return None
        path = Path(name)
        if other := self._owner(path):
            folder = f"task-{task}"
            while self._owner(Path(folder, name)):
                folder += "_"
            path = Path(folder, name)
            self.problems.append(
                Conflict(f"tasks {other} and {task} both wrote {name}; the second is {path}")
            )
        if problem := self._names.reserve(path.as_posix()):
            self.problems.append(RaftosError(f"{name} was not fetched: {problem}"))
            return None
        if not Path(os.path.realpath(self._real / path)).is_relative_to(self._real):
            self.problems.append(Conflict(f"{name} was not fetched: a link leads out of {self._directory}"))
            return None
        self._files[path] = task
        self._folders.update(dict.fromkeys(path.parents, task))
        return self._directory / path

    def make_directory(self, name: str) -> None:
        """Create an empty directory, which several tasks may share."""
        problem = LocalNames().reserve(name)
        try:
            if not problem and Path(os.path.realpath(self._real / name)).is_relative_to(self._real):
                (self._directory / name).mkdir(parents=True, exist_ok=True)
                return
        except OSError as error:
            problem = error.strerror or str(error)
        self.problems.append(
            RaftosError(f"{name} was not created: {problem or 'it is outside the directory'}")
        )

    def _owner(self, path: Path) -> str | None:
        """Return the task whose output already occupies this path or one of its parents, or None."""
        return next(filter(None, map(self._files.get, (path, *path.parents))), self._folders.get(path))


async def download_outputs(
    core: Core,
    files: AsyncFiles,
    tasks: AsyncTasks,
    attempts: Mapping[str, str],
    directory: Path,
    *,
    subdirectories: Mapping[str, str] | None = None,
) -> list[Path]:
    """Download the outputs of tasks into a directory, and return their paths.

    `attempts` has the folder of each task's accepted attempt. Fetches all it can before it raises.
    """

    async def list_outputs(task: str) -> tuple[str, list[str], Modes]:
        """Return a task with the names and modes of its outputs."""
        folder = f"{attempts[task]}/output"
        names = []
        modes = Modes(executable=[], directories=[])
        with suppress(NotFound):
            paths = [found.path async for found in files.tree(folder) if found.entry.kind == "file"]
            names = [path.removeprefix(f"{folder}/") for path in paths]
        has_modes = bool(await files.version(folder + MODES_SUFFIX))
        try:
            if has_modes:
                modes = msgspec.json.decode(await files.cat(folder + MODES_SUFFIX), type=Modes)
        except msgspec.DecodeError as error:
            problems.append(RaftosError(f"{folder}{MODES_SUFFIX} is damaged: {error}"))
        is_expected = has_modes and not modes["directories"]  # This outlasts the task's record.
        if not names and (is_expected or any(each.has_outputs for each in await tasks.show_many([task]))):
            problems.append(NotFound(f"the outputs of task {task} have expired or were deleted"))
        return task, names, modes

    destinations = Destinations(directory)
    ids = list(attempts)
    fetched = list[Path]()
    problems = destinations.problems
    with closing(ReplacedFiles(directory)) as replaced:
        new_staging = partial(Staging, replaced.keep)
        for at in range(0, len(ids), WINDOW):
            pairs = []
            executable = []
            empty = []
            for task, names, modes in await gather(map(list_outputs, ids[at : at + WINDOW])):
                prefix = f"{subdirectories[task]}/" if subdirectories else ""
                marked = set(modes["executable"])
                empty += [prefix + name for name in modes["directories"]]
                for name in names:
                    if target := destinations.choose(task, prefix + name):
                        pairs.append((f"{attempts[task]}/output/{name}", target))
                        executable += [target] if name in marked else []
            outcomes = await download_many(core, pairs, None, preserve=False, new_staging=new_staging)
            problems += [each for each in outcomes if isinstance(each, RaftosError)]
            fetched += [target for _, target in pairs]
            for target in filter(Path.is_file, executable):
                mode = target.stat().st_mode
                target.chmod(mode | (mode & 0o444) >> 2)
            for name in empty:
                destinations.make_directory(name)
    await _warn_of_marked(files, attempts, MOVED_MARKER, PATH_CHANGED)
    if problems:
        message = first_messages([problem.message for problem in problems], SHOWN_PROBLEMS)
        raise type(problems[0])(message)
    return fetched


async def _warn_of_marked(files: AsyncFiles, attempts: Mapping[str, str], marker: str, warning: str) -> None:
    """Warn of the tasks whose launcher left a marker when it resumed."""

    async def if_marked(task: str) -> str | None:
        """Return the task if its attempt has the marker, or else None."""
        with suppress(NotFound):
            await files.status(f"{attempts[task]}/{CHECKPOINT_FOLDER}/{marker}")
            return task
        return None

    retried = [task for task, folder in attempts.items() if not folder.endswith("/1")]
    marked: list[str] = []
    for at in range(0, len(retried), WINDOW):
        marked += filter(None, await gather(map(if_marked, retried[at : at + WINDOW])))
    if marked:
        more = f" and {len(marked) - 1:,} more" if len(marked) > 1 else ""
        warn(f"task {marked[0]}{more}: {warning}")


def nothing_fetched(subject: str) -> RaftosError:
    """Return the error for a job or a flow's run that has no outputs to download."""
    return RaftosError(f"{subject} has stored no output; a script must write its results to $RAFTOS_OUTPUT")
