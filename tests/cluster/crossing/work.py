"""What all kinds of work in the table have in common."""

import shlex
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count

FINISH_S = 150


class Work(ExitStack):
    """One column. `start` begins it, it runs until `finish`, and `check` then judges its results.

    Its folder stands in for the outside world: tasks of any uid report their progress there.
    """

    def __init__(self, site, event, client, folder):
        super().__init__()
        self.site = site
        self.event = event
        self.client = client
        self.folder = folder / type(self).__name__
        self.folder.mkdir()
        self.folder.chmod(0o777)
        self.name = f"{event.name}-{type(self).__name__.lower()}".replace("_", "-")
        self.ticks = self.write("ticks", "")
        self.gate = self.folder / "finish"
        self.until_finished = f"until [ -e {self.gate} ]; do echo >>{self.ticks}; sleep 1; done"
        self._is_finished = threading.Event()
        self._loops = []
        self._commands = []

    def progress(self):
        """A number that grows while the work is healthy."""
        return self.ticks.stat().st_size

    def has_ended(self):
        """Whether no more progress is to come. `check` decides whether that is allowed."""
        has_exited = any(each.poll() is not None for each in self._commands)
        return has_exited or any(each.done() for each in self._loops)

    def finish(self):
        self.gate.touch()
        self._is_finished.set()

    def write(self, name, text):
        file = self.folder / name
        file.write_text(text)
        file.chmod(0o666)
        return file

    def spawn(self, line, stdin=subprocess.DEVNULL, program="raftos"):
        """Start a command of ann's. Its `output` and `errors` are files."""
        output, errors = (self.folder / f"{len(self._commands)}.{kind}" for kind in ("out", "err"))
        with output.open("w") as stdout, errors.open("w") as stderr:
            process = subprocess.Popen(
                [str(program), *shlex.split(line)], env=self.site.environment("ann"), cwd=self.folder,
                stdin=stdin, stdout=stdout, stderr=stderr, bufsize=0,
            )  # fmt: skip
        process.output = output
        process.errors = errors
        self._commands.append(self.enter_context(process))
        self.callback(_stop, process)
        return process

    def repeat(self, step, pause_s):
        """Call `step(number)` on a thread until the work finishes. A true result counts as progress."""

        def loop():
            with self.ticks.open("ab", buffering=0) as ticks:
                for number in count():
                    if step(number):
                        ticks.write(b"\n")
                    if self._is_finished.wait(pause_s):
                        return

        self._loops.append(self.enter_context(ThreadPoolExecutor(1)).submit(loop))
        self.callback(self._is_finished.set)

    def join(self):
        for loop in self._loops:
            loop.result(FINISH_S)


def exit_of(process, *allowed):
    """Wait for a command, and return its output. Its exit code must be 0, or one of `allowed`."""
    code = process.wait(FINISH_S)
    errors = process.errors.read_text()
    assert code in {0, *allowed}, f"{shlex.join(process.args)} exited with {code}: {errors[-2000:]}"
    assert "Traceback" not in errors, errors
    return process.output.read_text()


def _stop(process):
    process.terminate()
    try:
        process.wait(30)
    finally:
        process.kill()
