"""Finds its state unusable while it is held, and deletes it to start from scratch."""

import os

from progress import CHECKPOINT, HELD_STEP, State


def discard():
    if state.step == HELD_STEP and os.environ["RAFTOS_TASK_ATTEMPT"] == "1":
        (CHECKPOINT / "state").unlink(missing_ok=True)


state = State()
assert state.step == 0, "the deleted state is back"
state.run(discard)
