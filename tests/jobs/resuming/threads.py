"""A thread pool, and a thread that never stops appending to an output."""

import math
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from progress import OUTPUT, STEPS, State, finish, is_held


def log_forever(file):
    while file.write(b"."):
        time.sleep(0.01)


state = State()
signals = []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
threading.Thread(target=log_forever, args=[(OUTPUT / "busy").open("ab", buffering=0)], daemon=True).start()
with ThreadPoolExecutor(4) as pool:
    while state.step < STEPS:
        if signals:
            state.save()
            sys.exit(1)
        if is_held(state.step):
            pool.submit(time.sleep, 0.2).result()
        else:
            state.advance(pool.map(math.factorial, range(state.step)))
(OUTPUT / "busy").unlink()
finish(state.total)
