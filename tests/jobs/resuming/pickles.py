"""Appends flushed pickles, beside a log of progress dots. It has no handler."""

import pickle
from contextlib import suppress

from progress import CHECKPOINT, State


def append():
    records.write(pickle.dumps(len(loaded)))
    loaded.append(len(loaded))
    dots.write(b".")


loaded = []
with (CHECKPOINT / "records").open("a+b", 0) as records, (CHECKPOINT / "dots").open("ab", 0) as dots:
    records.seek(0)
    with suppress(EOFError):
        while True:
            loaded.append(pickle.load(records))  # noqa: S301 - its own
    assert loaded == list(range(len(loaded)))
    State().run(append)
