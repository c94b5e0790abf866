"""An asyncio program that saves when it is cancelled, and exits 0."""

import asyncio
import signal

from progress import STEPS, State, finish, is_held


async def main():
    state = State()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    try:
        while state.step < STEPS:
            if is_held(state.step):
                await asyncio.sleep(0.2)
            else:
                state.advance(await asyncio.gather(*(asyncio.sleep(0, each) for each in range(state.step))))
    except asyncio.CancelledError:
        state.save()
    finish(state.total)


asyncio.run(main())
