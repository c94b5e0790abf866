"""Saves 200 MB by renaming every few seconds, beside a busy log, and has no handler."""

import time

from progress import CHECKPOINT, Finished, State

BLOCKS = 200
SAVE_S = 6
MODEL = CHECKPOINT / "model"


def block_of(epoch):
    return b"%9d\n" % epoch * 100_000


def load():
    if not MODEL.exists():
        return 0
    with MODEL.open("rb") as model:
        loaded = int(model.readline())
        model.seek(0)
        assert all(model.read(10**6) == block_of(loaded) for _ in range(BLOCKS))
    return loaded


def train():
    global epoch, saved_s  # noqa: PLW0603
    log.write(b"%d\n" % epoch)
    if time.monotonic() > saved_s + SAVE_S:
        epoch += 1
        with (CHECKPOINT / "model.new").open("wb") as model:
            model.writelines(block_of(epoch) for _ in range(BLOCKS))
        (CHECKPOINT / "model.new").replace(MODEL)
        finished.note(epoch)
        saved_s = time.monotonic()


epoch = load()
saved_s = -SAVE_S
finished = Finished(epoch)
with (CHECKPOINT / "metrics.csv").open("ab", buffering=0) as log:
    State().run(train)
