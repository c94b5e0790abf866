"""Exits 0 on TERM, and leaves each attempt's outputs for its owner to collect."""

import signal
import sys

from progress import State


def save_and_exit(*_):
    state.save()
    sys.exit(0)


state = State()
signal.signal(signal.SIGTERM, save_and_exit)
state.run()
