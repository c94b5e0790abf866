"""Finds its state unusable while it is held, and deletes it to start from scratch."""

import os
from contextlib import suppress

from progress import CHECKPOINT, HELD_STEP, State, declare


def discard():
    if state.step == HELD_STEP and os.environ["RAFTOS_TASK_ATTEMPT"] == "1":
        with suppress(FileNotFoundError):
            (CHECKPOINT / "state").unlink()
            declare()


state = State()
assert state.step == 0, "the deleted state is back"
state.run(discard)
