"""Dies of the stop signal beside a log in its checkpoint. With `--save-at-exit`, SIGINT lets it save."""

import atexit
import logging
import sys

from progress import CHECKPOINT, State

logging.basicConfig(filename=CHECKPOINT / "run.log", level=logging.INFO)
state = State()
if "--save-at-exit" in sys.argv:
    atexit.register(state.save)
state.run(lambda: logging.getLogger().info("step %d", state.step))
