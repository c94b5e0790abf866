"""A process pool, whose workers die of the stop signal. Its exit may then hang."""

import math
import multiprocessing
import os
import signal
import sys
import time

from progress import STEPS, State, finish, is_held


def save(*_):
    if os.getpid() == main_pid:
        state.save()
    sys.exit(1)


if __name__ == "__main__":
    main_pid = os.getpid()
    state = State()
    with multiprocessing.Pool(2) as pool:
        signal.signal(signal.SIGTERM, save)
        while state.step < STEPS:
            while is_held(state.step):
                # If a thread of the pool takes the signal, Python runs the handler only after this wait.
                pool.map_async(time.sleep, [0.5, 0.5]).wait(1)
            state.advance(pool.map(math.factorial, range(state.step)))
    finish(state.total)
