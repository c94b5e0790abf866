"""Gives a flow step the results and outputs of the steps that it depends on."""

from __future__ import annotations

import json
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path
from typing import Any

from raftos.launcher.api import Api, JobError
from raftos.launcher.files import for_each
from raftos.launcher.layout import MODES_SUFFIX, RESULT_FILE, Modes, task_folder


def fetch_step(api: Api, root: str, tasks: list[str], directory: Path) -> list[Any]:
    """Download the outputs of a step's tasks and return their results."""
    directory.mkdir(parents=True)
    results = []
    sources = dict[str, str]()
    executable = set[str]()
    for task in tasks:
        folder, result = _accepted_attempt(api, task, task_folder(root, task))
        results.append(result)
        names = list(_list_files(api, f"{folder}/output"))
        for name in names:
            if name in sources:
                raise JobError(f"several tasks of step {directory.name} wrote {name!r}; use distinct names")
            sources[name] = f"{folder}/output/{name}"
        saved = BytesIO()
        if api.download_if_any(f"{folder}/output{MODES_SUFFIX}", saved):
            modes: Modes = json.loads(saved.getvalue())
            if not (names or modes["directories"]):
                raise _missing(task)
            executable.update(modes["executable"])
            for name in modes["directories"]:
                if not {"", ".."} & set(name.split("/")):
                    (directory / name).mkdir(parents=True, exist_ok=True)

    def download(name: str) -> None:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        with (directory / name).open("wb") as file:
            api.download(sources[name], file)
        if name in executable:
            (directory / name).chmod(0o755)

    for_each(download, sources)
    return results


def _accepted_attempt(api: Api, task: str, folder: str) -> tuple[str, Any]:
    if shown := api.find("tasks/show", id=task):
        if api.find("files/stat", path=f"{folder}/{shown['attempt']}/{RESULT_FILE}"):
            return f"{folder}/{shown['attempt']}", shown["result"]
    # The task has expired. No attempt follows a successful one, so the last one was accepted.
    elif attempts := [int(each["name"]) for each in _list(api, folder) if each["name"].isdecimal()]:
        saved = BytesIO()
        api.download(f"{folder}/{max(attempts)}/{RESULT_FILE}", saved)
        return f"{folder}/{max(attempts)}", json.loads(saved.getvalue())
    raise _missing(task)


def _missing(task: str) -> JobError:
    return JobError(f"the outputs of task {task} have expired or were deleted; run the flow again")


def _list(api: Api, folder: str) -> Iterator[dict[str, Any]]:
    after = ""
    while page := api.find("files/list", path=folder, after=after):
        yield from page["items"]
        if not (after := page["next"]):
            return


def _list_files(api: Api, folder: str) -> Iterator[str]:
    for entry in _list(api, folder):
        if entry["kind"] == "file":
            yield entry["name"]
        else:
            yield from (f"{entry['name']}/{name}" for name in _list_files(api, f"{folder}/{entry['name']}"))
