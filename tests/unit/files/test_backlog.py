"""The age of the new chunks that await a check."""

import asyncio

from raftos.files.backlog import Backlog


async def test_busy_group_does_not_age_while_its_checks_keep_up():
    backlog = Backlog()
    for _ in range(20):
        backlog.begin_check(7)
        backlog.add([7])
        await asyncio.sleep(3)
        assert not backlog.older_than(10)
        backlog.finish_check(7)
    assert list(backlog.older_than(2)) == [7]


async def test_checks_that_fail_keep_the_oldest_time():
    backlog = Backlog()
    for _ in range(4):
        backlog.add([7])
        backlog.begin_check(7)
        await asyncio.sleep(3)
    assert list(backlog.older_than(10)) == [7]
