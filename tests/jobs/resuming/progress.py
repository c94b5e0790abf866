"""What the Python programs share: a file and a row of output per step, and where they are disturbed.

A program saves every `SAVE_STEPS` steps and on TERM. With `$GATES`, its first attempt stays at `HELD_STEP`.
"""

import json
import os
import subprocess
import time
from pathlib import Path

STEPS = 40
SAVE_STEPS = 10
HELD_STEP = 25
CHECKPOINT = Path(os.environ["RAFTOS_CHECKPOINT"])
OUTPUT = Path(os.environ["RAFTOS_OUTPUT"])


def declare():
    if os.environ["DECLARES"]:
        subprocess.run(["raftos-checkpoint"], check=True)


def cut_outputs(step):
    print(f"start {step}")
    with (OUTPUT / "rows").open("a+") as rows:
        rows.seek(0)
        rows.truncate(sum(map(len, rows.readlines()[:step])))
    for later in range(step, STEPS):
        (OUTPUT / f"step-{later}").unlink(missing_ok=True)


def write_outputs(step, value):
    (OUTPUT / f"step-{step}").write_text(str(value))
    with (OUTPUT / "rows").open("a") as rows:
        rows.write(f"{step},{value}\n")


def is_held(step):
    """Whether to keep waiting. Once the test asks for it, this exceeds the memory limit."""
    if step != HELD_STEP or os.environ["RAFTOS_TASK_ATTEMPT"] != "1" or "GATES" not in os.environ:
        return False
    Path(os.environ["GATES"], os.environ["RAFTOS_TASK_ID"]).touch()
    if Path(os.environ["GATES"], "grow").exists():
        _ballast = b"x" * int(os.environ["MEMORY_BYTES"])
        time.sleep(60)
    return True


class Finished:
    """Counts a program's finished units of work outside its checkpoint, and reports those that it repeats."""

    def __init__(self, resumed_count):
        self._file = Path(os.environ.get("GATES", ""), f"{os.environ['RAFTOS_TASK_ID']}-finished")
        self._file.touch()
        print(f"repeated {max(0, self._file.stat().st_size - resumed_count)}")

    def note(self, count):
        os.truncate(self._file, count)


def finish(value):
    Path(os.environ["RAFTOS_RESULT"]).write_text(json.dumps(value))


class State:
    """A step and a total, in a file that is replaced by renaming."""

    def __init__(self, before_save=lambda: None):
        self._before_save = before_save
        self._file = CHECKPOINT / "state"
        self.step, self.total = json.loads(self._file.read_text()) if self._file.exists() else (0, 0)
        cut_outputs(self.step)

    def advance(self, values):
        self.total = (self.total * 31 + sum(values)) % 1_000_003
        write_outputs(self.step, self.total)
        self.step += 1
        if self.step % SAVE_STEPS == 0:
            self.save()

    def save(self):
        self._before_save()
        (CHECKPOINT / "new").write_text(json.dumps([self.step, self.total]))
        (CHECKPOINT / "new").replace(self._file)
        declare()

    def run(self, on_tick=lambda: None):
        """Take the remaining steps, and call `on_tick` often, also while held."""
        while self.step < STEPS:
            on_tick()
            if is_held(self.step):
                time.sleep(0.1)
            else:
                self.advance([self.step])
        finish(self.total)
