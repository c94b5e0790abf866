"""Keeps running `tar` on its checkpoint, which it saves often enough for periodic copies."""

import signal
import subprocess
import sys
import time

from progress import CHECKPOINT, State


def pack():
    global saved_s  # noqa: PLW0603
    if time.monotonic() > saved_s + 1.5:
        saved_s = time.monotonic()
        (CHECKPOINT / "progress").touch()
    # A slow reader keeps the model open in tar for most of the time.
    with subprocess.Popen(["tar", "cf", "-", "model"], cwd=CHECKPOINT, stdout=subprocess.PIPE) as tar:
        time.sleep(0.3)
        tar.communicate()
    if tar.returncode == 1:  # "file changed as we read it"
        state.total += 1
        state.save()


def save_and_exit(*_):
    state.save()
    sys.exit(1)


saved_s = 0.0
state = State()
if not (CHECKPOINT / "model").exists():
    (CHECKPOINT / "model").write_bytes(bytes(1 << 20))
signal.signal(signal.SIGTERM, save_and_exit)
state.run(pack)
