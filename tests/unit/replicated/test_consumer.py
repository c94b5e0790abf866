"""The consumer loop, through the SDK and a member, on virtual time. Each consumer has its own client."""

import asyncio
import time
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import pairwise
from unittest.mock import patch

import pytest

from raftos import WorkQueue, WorkQueueV2
from raftos.client.replicated import FailedItem, instance
from raftos.client.replicated.consumer import BUSY_ITEMS, MAX_BACKOFF_S, MAX_JITTER, TAKEOVER_S, retry_delay_s
from raftos.client.replicated.replicator import Replicator
from raftos.errors import Conflict, InvalidInput, NoQuorum, NotFound, OutcomeUnknown
from tests.unit.api.harness import Api
from tests.unit.api.restricted import client_of
from tests.unit.replicated.classes import two_processes
from tests.waiting import until


class Workers:
    def __init__(self, stack, api, replicated, queue):
        self._stack = stack
        self._api = api
        self.replicated = replicated
        self.queue = queue
        self.stop = asyncio.Event()
        self.clients = []
        self.leases = []
        self.times_s = []

    async def start(self, work=None, **options):
        async def handle(lease):
            self.leases.append(lease)
            self.times_s.append(time.monotonic())
            if work:
                await work()

        client = await self._stack.enter_async_context(client_of(self._api))
        self.clients.append(client)
        queue = await client.replicated.open("q", WorkQueueV2)
        task = asyncio.create_task(client.replicated.consume(queue, handle, stop=self.stop, **options))
        self._stack.push_async_callback(asyncio.wait, [task])
        self._stack.callback(task.cancel)
        return task

    async def start_idle(self, count, work=None):
        tasks = [await self.start(work) for _ in range(count)]
        await self.wait(lambda state: len(state.waiters) == count)
        return tasks

    async def wait(self, condition):
        assert await self.replicated.wait(self.queue, condition, timeout_s=60)

    async def finished(self, count):
        await self.wait(lambda state: state.acknowledged == count)

    def streams(self):
        return len(self._api.app.streams)

    async def records(self):
        return (await self.replicated.list())[0].last


@asynccontextmanager
async def workers_in(folder):
    async with Api(folder) as api, client_of(api) as client, AsyncExitStack() as stack:
        yield Workers(stack, api, client.replicated, await client.replicated.open("q", WorkQueueV2))


async def test_one_record_acknowledges_and_takes(tmp_path):
    async with workers_in(tmp_path) as workers:
        await asyncio.gather(*(workers.queue.put(item) for item in range(20)))
        before = await workers.records()
        await workers.start()
        await workers.finished(20)
        assert await workers.records() - before == 21


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0, 1])
async def test_one_of_32_idle_consumers_answers_a_put(tmp_path, delay_s):
    async with workers_in(tmp_path) as workers:
        await workers.start_idle(32)
        before = await workers.records()
        for item in range(5):
            await workers.queue.put(item, delay_s=delay_s)
            await workers.finished(item + 1)
        await asyncio.sleep(2)
        assert await workers.records() - before <= 5 * 4


async def test_busy_consumer_leaves_the_event_stream_until_it_is_idle_again(tmp_path):
    async with workers_in(tmp_path) as workers:
        streams = []

        async def count_streams():
            await asyncio.sleep(0.1)
            streams.append(workers.streams())

        await workers.start_idle(1, count_streams)
        await asyncio.sleep(1)
        idle_streams = workers.streams()
        await asyncio.gather(*(workers.queue.put(item) for item in range(2 * BUSY_ITEMS)))
        await workers.finished(2 * BUSY_ITEMS)
        assert streams[0] == idle_streams
        assert streams[-1] == idle_streams - 1

        await asyncio.sleep(1)
        put_s = time.monotonic()
        await workers.queue.put("late")
        await workers.finished(2 * BUSY_ITEMS + 1)
        assert workers.times_s[-1] - put_s < TAKEOVER_S


async def test_stopped_consumer_leaves_the_event_stream(tmp_path):
    async with workers_in(tmp_path) as workers:
        [task] = await workers.start_idle(1)
        await asyncio.sleep(1)
        idle_streams = workers.streams()
        workers.stop.set()
        await task
        await asyncio.sleep(1)
        assert workers.streams() == idle_streams - 1


async def test_busy_consumer_keeps_the_stream_for_a_stale_reader(tmp_path):
    async with workers_in(tmp_path) as workers:
        await workers.start_idle(1)
        replicated = workers.clients[0].replicated
        await replicated.stale(await replicated.open("q", WorkQueueV2)).counts()
        streams = []
        await asyncio.sleep(1)
        with patch.object(instance, "follow", side_effect=lambda *_: streams.append(1)):
            await asyncio.gather(*(workers.queue.put(item) for item in range(2 * BUSY_ITEMS)))
            await workers.finished(2 * BUSY_ITEMS)
            await asyncio.sleep(1)
        assert not streams


async def test_idle_consumer_appends_nothing(tmp_path):
    async with workers_in(tmp_path) as workers:
        await workers.queue.put("a")
        await workers.start(lease_s=1)
        await workers.finished(1)
        before = await workers.records()
        await asyncio.sleep(5)
        assert await workers.records() == before


async def test_burst_reaches_all_idle_consumers_immediately(tmp_path):
    async with workers_in(tmp_path) as workers:
        await workers.start_idle(4, asyncio.Event().wait)
        await asyncio.gather(*(workers.queue.put(item) for item in range(4)))
        await until(lambda: len(workers.leases) == 4)
        assert workers.times_s[-1] - workers.times_s[0] < TAKEOVER_S


@pytest.mark.parametrize(("dead", "limit_s"), [(1, 0.5), (31, 1.5), (1100, 3)])
async def test_dead_waiters_delay_one_item_briefly(tmp_path, dead, limit_s):
    async with workers_in(tmp_path) as workers:
        await workers.start_idle(1)
        await asyncio.gather(*(workers.queue.claim(f"dead {each}", 30) for each in range(dead)))
        for count, allowed_s in enumerate([limit_s, TAKEOVER_S], 1):
            await workers.queue.put("a")
            put_s = time.monotonic()
            await workers.finished(count)
            assert workers.times_s[-1] - put_s < allowed_s


async def test_item_of_a_dead_consumer_is_taken_when_its_lease_ends(tmp_path):
    async with workers_in(tmp_path) as workers:
        await workers.queue.put("a")
        await workers.queue.claim("dead", 3)
        taken_s = time.monotonic()
        await workers.start()
        await workers.finished(1)
        assert workers.times_s[0] - taken_s == pytest.approx(3, abs=0.5)


async def test_failing_item_backs_off_and_keeps_its_reason(tmp_path, caplog):
    caplog.set_level("ERROR", "raftos.replicated")  # xdist cannot report a log that has a surrogate.

    async def refuse():
        raise OSError("no file \udc80")

    async with workers_in(tmp_path) as workers:
        await workers.queue.put("a", max_attempts=4)
        await workers.start(refuse, backoff_s="1s")
        await workers.wait(lambda state: state.failed_ids)
        assert await workers.queue.failures() == [FailedItem(1, "a", 4, r"OSError: no file \udc80")]
        for (earlier_s, later_s), delay_s in zip(pairwise(workers.times_s), [1, 2, 4], strict=True):
            assert delay_s - 0.01 < later_s - earlier_s < delay_s * MAX_JITTER + 0.5


def test_backoff_is_bounded():
    assert retry_delay_s(10, 100_000) <= MAX_BACKOFF_S * MAX_JITTER


@pytest.mark.parametrize("error", [NoQuorum, OutcomeUnknown])
async def test_long_items_run_once_although_every_other_call_fails(tmp_path, monkeypatch, error):
    append = Replicator.append
    appends = []

    async def unreliable(*arguments):
        appends.append(arguments)
        if len(appends) % 2 == 0:
            return await append(*arguments)
        if error is OutcomeUnknown:
            await append(*arguments)
        raise error("injected")

    async with workers_in(tmp_path) as workers:
        for item in "ab":
            await workers.queue.put(item, max_attempts=1)
        monkeypatch.setattr(Replicator, "append", unreliable)
        await workers.start(lambda: asyncio.sleep(8), lease_s=6)
        await workers.finished(2)
        assert [lease.item for lease in workers.leases] == ["a", "b"]


async def test_loop_continues_after_a_lost_lease(tmp_path, caplog):
    async def lose_first_lease():
        if len(workers.leases) == 1:
            await workers.queue.release(workers.leases[0].id)

    async with workers_in(tmp_path) as workers:
        await workers.queue.put("a")
        await workers.start(lose_first_lease)
        await workers.finished(1)
        assert "may run again" in caplog.text


async def test_stopped_loop_finishes_its_item_and_takes_no_other(tmp_path):
    async def stop():
        workers.stop.set()

    async with workers_in(tmp_path) as workers:
        for item in "ab":
            await workers.queue.put(item)
        await (await workers.start(stop))
        assert (await workers.queue.counts()).acknowledged == 1
        records = (await workers.replicated.plan_rewind("q", 2)).dropped
        assert [call[0] for record in records for call in record.calls] == ["claim", "ack", "withdraw"]


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_claim_in_flight_is_undone_by_a_stop(tmp_path, monkeypatch, is_cancelled):
    append = Replicator.append

    async def stop_meanwhile(*arguments):
        monkeypatch.setattr(Replicator, "append", append)
        if is_cancelled:
            task.cancel()
        else:
            workers.stop.set()
        return await append(*arguments)

    async with workers_in(tmp_path) as workers:
        await workers.queue.put("a", max_attempts=1)
        monkeypatch.setattr(Replicator, "append", stop_meanwhile)
        task = await workers.start()
        await until(task.done)
        assert not workers.leases
        assert (await workers.queue.take()).attempt == 1


async def test_cancelled_handler_releases_its_item(tmp_path):
    async with workers_in(tmp_path) as workers:
        await workers.queue.put("a")
        task = await workers.start(asyncio.Event().wait)
        await until(lambda: workers.leases)
        task.cancel()
        await until(task.cancelled)
        assert (await workers.queue.take()).attempt == 2


async def cancel_until_done(task):
    """Cancel every `await`, as anyio does."""
    while task.cancel():  # noqa: ASYNC110 - the repetition is the test
        await asyncio.sleep(0.001)


async def test_consumer_that_is_cancelled_repeatedly_releases_its_item(tmp_path, monkeypatch):
    append = Replicator.append

    async def append_slowly(*arguments):
        await asyncio.sleep(0.1)
        return await append(*arguments)

    async with workers_in(tmp_path) as workers:
        await workers.queue.put("a")
        task = await workers.start(asyncio.Event().wait)
        await until(lambda: workers.leases)
        monkeypatch.setattr(Replicator, "append", append_slowly)
        await cancel_until_done(task)
        assert task.cancelled()
        assert (await workers.queue.counts()).ready == 1


async def test_repeated_cancellation_ends_a_consumer_in_an_outage(tmp_path, monkeypatch, caplog):
    outage_ended = asyncio.Event()

    async def hang(*_):
        await outage_ended.wait()
        raise NoQuorum("no leader")

    async with workers_in(tmp_path) as workers:
        await workers.queue.put("a")
        task = await workers.start(asyncio.Event().wait)
        await until(lambda: workers.leases)
        monkeypatch.setattr(Replicator, "append", hang)
        monkeypatch.setattr("raftos.client.replicated.consumer.CANCELLED_LEAVE_S", 0.1)
        await cancel_until_done(task)
        outage_ended.set()
        assert "could not report its last item" in caplog.text


async def test_idle_loop_ends_with_its_client_or_its_queue(tmp_path):
    async with workers_in(tmp_path) as workers:
        closed, removed = await workers.start_idle(2)
        await asyncio.sleep(1)
        await workers.clients[0].close()
        with pytest.raises(InvalidInput):
            await asyncio.wait_for(closed, 5)
        await workers.replicated.remove("q")
        with pytest.raises(NotFound):
            await asyncio.wait_for(removed, 5)


async def test_idle_loop_notices_a_rewind(tmp_path):
    async with workers_in(tmp_path) as workers:
        await workers.queue.put("a")
        await workers.start_idle(1)
        await workers.replicated.rewind(await workers.replicated.plan_rewind("q", 1))
        assert await until(lambda: len(workers.leases) == 2)


@pytest.mark.parametrize("wrong", [{"handler": None}, {"stop": True}, {"lease_s": 0}, {"backoff_s": -1}])
async def test_wrong_argument_appends_nothing(tmp_path, wrong):
    async with workers_in(tmp_path) as workers:
        with pytest.raises(InvalidInput, match=next(iter(wrong))):
            await workers.replicated.consume(workers.queue, **{"handler": print, **wrong})
        assert await workers.records() == 0


async def test_upgrade_keeps_items_leases_and_failures(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        old = await one.open("q", WorkQueue)
        new = await other.open("q", WorkQueueV2)
        for item in ("failed", "leased", "ready"):
            await new.put(item, max_attempts=1)
        await old.release((await old.take()).id)
        lease = await old.take()
        with pytest.raises(InvalidInput, match="WorkQueueV3"):
            await one.consume(old, print)
        with pytest.raises(Conflict, match="upgrade"):
            await other.consume(new, print)
        await other.upgrade(new)
        await new.ack(lease.id)
        assert await new.failures() == [FailedItem(1, "failed", 1, None)]
        assert (await new.take()).item == "ready"


async def await_cancelled_task():
    task = asyncio.create_task(asyncio.sleep(9))
    task.cancel()
    await task


async def raise_grouped_cancellation():
    raise BaseExceptionGroup("steps", [asyncio.CancelledError(), ValueError()])


@pytest.mark.parametrize("work", [await_cancelled_task, raise_grouped_cancellation])
async def test_handlers_own_cancellation_is_a_failed_attempt(tmp_path, caplog, work):
    async with workers_in(tmp_path) as workers:
        tasks = await workers.start_idle(3, work)
        await workers.queue.put("a", max_attempts=3)
        await workers.wait(lambda state: state.failed_ids)
        assert not [task for task in tasks if task.done()]
        assert workers.times_s[1] - workers.times_s[0] >= 10
        assert "attempt 3 of item 1 in the queue 'q' failed" in caplog.text


async def test_cancellation_that_an_earlier_handler_swallowed_does_not_count(tmp_path):
    async def work():
        if len(workers.leases) == 1:
            asyncio.current_task().cancel()
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(1)
        else:
            await await_cancelled_task()

    async with workers_in(tmp_path) as workers:
        await workers.queue.put("a")
        await workers.queue.put("b", max_attempts=1)
        task = await workers.start(work)
        await workers.wait(lambda state: state.failed_ids)
        await asyncio.sleep(1)
        assert not task.done()


async def test_loop_logs_why_it_ends_except_for_a_stop(tmp_path, caplog):
    async with workers_in(tmp_path) as workers:
        cancelled, stopped = await workers.start_idle(2)
        cancelled.cancel()
        await until(cancelled.cancelled)
        workers.stop.set()
        await stopped
    [message] = [each for each in caplog.messages if "consumer" in each]
    assert "a consumer of 'q' ends" in message
    assert "CancelledError" in message


@pytest.mark.parametrize(("work_s", "warnings"), [(29, 0), (31, 2), (95, 2)])
async def test_handler_that_runs_for_ten_leases_gets_a_warning(tmp_path, caplog, work_s, warnings):
    async with workers_in(tmp_path) as workers:
        await workers.queue.put("a")
        await workers.queue.put("b")
        await workers.start(lambda: asyncio.sleep(work_s), lease_s=3)
        await asyncio.sleep(2 * work_s + 40)
        await workers.finished(2)
    assert caplog.text.count("has run for over 30 s") == warnings
