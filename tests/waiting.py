"""Polls a condition until it holds, in tests and benchmarks: `wait_until`, or `until` in a coroutine."""

import asyncio
import inspect
import time

LIMIT_S = 30.0


def wait_until(what, condition, limit_s=LIMIT_S, poll_s=0.02):
    """Return the condition's first true value. Fails with `what` after `limit_s`."""
    deadline = time.monotonic() + limit_s
    while not (value := condition()):
        assert time.monotonic() < deadline, f"not within {limit_s:g} s: {what}"
        time.sleep(poll_s)
    return value


async def until(condition, limit_s=LIMIT_S, poll_s=0.01):
    """Return the first true value of a function or coroutine function, or raise TimeoutError."""
    async with asyncio.timeout(limit_s):
        while True:
            value = condition()
            if inspect.isawaitable(value):
                value = await value
            if value:
                return value
            await asyncio.sleep(poll_s)


async def accept_backlog():
    """Let this loop's servers accept their pending connections, before they are closed.

    If `loop.sock_accept` is cancelled just as a connection arrives, it leaves that socket to the garbage
    collector, whose warning fails a later test. Accepting takes three iterations of the loop.
    """
    for _ in range(3):
        await asyncio.sleep(0)
