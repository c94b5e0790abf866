"""One row of the table: all kinds of work at once, under one event."""

import shutil
import tempfile
import time
import traceback
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.cluster.crossing.client_work import CLIENT_WORK
from tests.cluster.crossing.compute_work import COMPUTE_WORK, Service, Training

PROGRESS_S = 120
"""A job on a lost node is replaced after a minute."""


class Row(ExitStack):
    """A cell that fails is noted in `failures`, and the others continue."""

    def __init__(self, site, event, random):
        super().__init__()
        self.random = random
        self.failures = []
        self.work = {}
        self._site = site
        self._event = event

    def start(self):
        folder = Path(self.enter_context(tempfile.TemporaryDirectory(dir="/tmp")))
        folder.chmod(0o755)  # Tasks cannot enter pytest's directories.
        self.callback(self._keep_output, folder)
        if self._event.prepare:
            self._event.prepare(self._site, self)
        self.client = self.enter_context(self._site.client("ann"))
        for kind in (*COMPUTE_WORK, *CLIENT_WORK):
            self.work[kind] = self.enter_context(kind(self._site, self._event, self.client, folder))
            self.work[kind].start()
        self.wait_for_progress("at the start")
        assert not self.failures, "\n".join(self.failures)

    def _keep_output(self, folder):
        large = shutil.ignore_patterns("target", "mounted")
        shutil.copytree(folder, self._site.folder / self._event.name, ignore=large)

    def wait_for_progress(self, when):
        deadline = time.monotonic() + PROGRESS_S
        idle = {work: work.progress() for work in self.work.values()}
        while idle and time.monotonic() < deadline:
            time.sleep(0.5)
            idle = {work: at for work, at in idle.items() if work.progress() == at and not work.has_ended()}
        self.failures += [f"{work.name} made no progress {when}" for work in idle]

    def finish(self):
        for work in self.work.values():
            work.finish()
        for work in self.work.values():
            with self._cell(work), work:
                work.join()
                work.check()

    @contextmanager
    def _cell(self, work):
        try:
            yield
        except Exception:  # noqa: BLE001
            self.failures.append(f"{work.name}: {traceback.format_exc(limit=4)}")

    def leader(self):
        return next(each.name for each in self.client.status().nodes if each.role == "leader")

    def training_node(self):
        [job] = self.client.tasks.submissions(name=self.work[Training].name)
        return self.client.tasks.show(job.id).node

    def service_node(self):
        instances = self.client.services.show(f"ann--{self.work[Service].name}").instances
        return instances[0].node if len(instances) == 1 else None

    def long_attempts(self):
        """The running attempts, except the short ones of the array and the trigger."""
        running = self.client.tasks.list(state="running")
        return {(each.id, each.attempt) for each in running if not each.name.endswith(("array", "trigger"))}
