"""Saves in its handler and raises the signal again, while its checkpoint keeps changing."""

import signal

from progress import CHECKPOINT, State


def save_and_die(number, _):
    state.save()
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)


def report_step():
    draft = CHECKPOINT.with_name("status")
    draft.write_text(str(state.step))
    draft.replace(CHECKPOINT / "status")


state = State()
signal.signal(signal.SIGTERM, save_and_die)
state.run(report_step)
