"""Renames its total and then its step into place, and is held between the two."""

import time

from progress import CHECKPOINT, STEPS, declare, finish, is_held, write_outputs


def load(name):
    return int((CHECKPOINT / name).read_text()) if (CHECKPOINT / name).exists() else 0


def save(name, value):
    (CHECKPOINT / "new").write_text(str(value))
    (CHECKPOINT / "new").replace(CHECKPOINT / name)


print(f"start {load('step')}")
for step in range(load("step"), STEPS):
    save("total", load("total") + step)
    write_outputs(step, load("total"))  # It only appends, so outputs of another moment would show.
    while is_held(step):
        time.sleep(0.2)
    save("step", step + 1)
    if step % 5 == 4:
        declare()
finish(load("total"))
