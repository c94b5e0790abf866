"""Attempts of a job that keep their checkpoints in memory."""

import shutil
from pathlib import Path

from raftos.launcher import archive
from raftos.launcher.api import NO_ROOM, JobError
from raftos.launcher.checkpoint import Checkpoint
from raftos.launcher.task_store import TaskStore
from tests.trees import read


class FileStore:
    def __init__(self):
        self.files = {}
        self.is_full = False

    def download_if_any(self, path, file):
        return bool(file.write(self.files.get(path, b"")))

    def upload(self, path, file):
        if self.is_full:
            raise JobError("the quota is used up", NO_ROOM)
        self.files[path] = file.read()

    def command(self, name, path, to=None, **_):
        if name == "files/copy":
            self.files[to] = self.files[path]
        if name == "files/remove":
            self.files.pop(path, None)


def start_attempt(store, number, *, resumes_outputs=False, is_crash_safe=False):
    directory = Path(str(number)).absolute()
    checkpoint = Checkpoint(
        TaskStore(store, "/task", number),
        directory,
        Path("out"),
        resumes_outputs=resumes_outputs,
        is_crash_safe=is_crash_safe,
    )
    checkpoint.start(inputs_ns=0)
    return checkpoint


def stored(store, attempt):
    """Return the files of an attempt's stored checkpoint, with its outputs."""
    content = store.files.get(f"/task/{attempt}/checkpoint/files.tar")
    if content is None:
        return {}
    Path("copy.tar").write_bytes(content)
    shutil.rmtree("copy", ignore_errors=True)
    archive.unpack(Path("copy.tar"), Path("copy"), Path("copy/out"))
    return read("copy")
