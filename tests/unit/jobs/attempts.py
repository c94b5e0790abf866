"""Attempts of a job that keep their checkpoints in memory."""

import hashlib
import tempfile
import threading
from io import BytesIO
from pathlib import Path

from raftos.launcher import index, layout
from raftos.launcher.api import NO_ROOM, JobError
from raftos.launcher.checkpoint import Checkpoint
from raftos.launcher.task_store import TaskStore
from tests.trees import read


class FileStore:
    def __init__(self):
        self.files = {}
        self.folders = set()
        self.quota_bytes = 1 << 40
        self.uploaded_bytes = 0
        self._lock = threading.RLock()
        """Packs are uploaded on several threads."""

    def download(self, path, file):
        file.write(self.files[path])
        return hashlib.sha256(self.files[path]).hexdigest()

    def download_if_any(self, path, file):
        return self.download(path, file) if path in self.files else None

    def upload(self, path, file):
        content = file.read()
        with self._lock:
            self.put(path, content)
            self.uploaded_bytes += len(content)
        return 1

    def command(self, name, path, to=None, **_):
        with self._lock:
            if name == "files/copy":
                self.put(to, self.files[path])
            elif name == "files/mkdir":
                self.folders.add(path)
            else:
                self.folders.discard(path)
                self.files = {
                    key: each for key, each in self.files.items() if not f"{key}/".startswith(f"{path}/")
                }

    @property
    def size_bytes(self):
        return sum(map(len, self.files.values()))

    def put(self, path, content):
        if self.size_bytes + len(content) > self.quota_bytes:
            raise JobError("the quota is used up", NO_ROOM)
        self.files[path] = content


def start_attempt(store, number, *, is_automatic=False):
    """Start an attempt whose directories are `NUMBER/checkpoint` and `NUMBER/output`."""
    scratch = Path(str(number)).absolute()
    (scratch / "output").mkdir(parents=True)
    checkpoint = Checkpoint(TaskStore(store, "/task", number), scratch, is_automatic=is_automatic)
    checkpoint.start(inputs_ns=0)
    return checkpoint


def declare(checkpoint):
    checkpoint.store_declared(lambda: False)


def stored(store, attempt, name="files.tar"):
    """Return the files of one of an attempt's stored checkpoints; None if there is none."""
    files = dict(store.files)
    folder = f"/task/{attempt}/checkpoint"
    content = files.get(f"{folder}/{name}")
    if content is None:
        return None
    packs = layout.packs_folder(folder, hashlib.file_digest(BytesIO(content), "sha256").hexdigest())
    with tempfile.TemporaryDirectory(dir=".") as copy:
        index.restore(content, Path(copy), lambda number, file: file.write(files[f"{packs}/{number}"]))
        return read(copy)
