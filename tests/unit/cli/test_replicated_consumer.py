"""The blocking form of the consumer loop."""

import asyncio
import signal
import subprocess
import sys
import threading
import time

import pytest

import raftos
from raftos.errors import InvalidInput

pytestmark = pytest.mark.slow

BUSY_AT_EXIT = """
import threading
import raftos

def work(lease):
    has_begun.set()
    threading.Event().wait()

has_begun = threading.Event()
client = raftos.Client()
queue = client.replicated.open("q", raftos.WorkQueueV2)
threading.Thread(target=lambda: client.replicated.consume(queue, work, lease_s=3600), daemon=True).start()
has_begun.wait()
"""


@pytest.fixture
def replicated(cluster):
    with raftos.Client() as client:
        yield client.replicated


@pytest.fixture
def queue(replicated):
    opened = replicated.open("q", raftos.WorkQueueV2)
    opened.put("a")
    return opened


def test_lease_is_renewed_while_the_handler_blocks_the_callers_thread(replicated, queue):
    stop = threading.Event()

    def work(_lease):
        stop.set()
        time.sleep(3.5)
        queue.put(threading.current_thread().name)

    replicated.consume(queue, work, lease_s=3, stop=stop)
    assert queue.counts().acknowledged == 1
    assert queue.take().item == threading.current_thread().name


def test_interrupt_releases_the_item(replicated, queue):
    with pytest.raises(KeyboardInterrupt):
        replicated.consume(queue, lambda _: signal.default_int_handler(signal.SIGINT, None))
    assert queue.take().attempt == 2


def test_exit_in_a_handler_is_logged(replicated, queue, caplog):
    with pytest.raises(SystemExit):
        replicated.consume(queue, lambda _: sys.exit(2))
    assert "a consumer of 'q' ends: SystemExit: 2" in caplog.text


def test_handlers_own_cancellation_is_a_failed_attempt(replicated, queue):
    stop = threading.Event()

    async def work():
        stop.set()
        raise asyncio.CancelledError

    replicated.consume(queue, lambda _: asyncio.run(work()), stop=stop)
    assert queue.counts().delayed == 1


@pytest.mark.parametrize("kind", ["coroutine", "generator"])
def test_handler_that_would_not_run_acknowledges_nothing(replicated, queue, kind):
    async def coroutine(lease):
        return lease

    def generator(lease):
        yield lease

    with pytest.raises(InvalidInput, match=kind):
        replicated.consume(queue, coroutine if kind == "coroutine" else generator)
    assert queue.take().attempt == 1


def test_renewals_do_not_delay_the_exit(queue):
    subprocess.run([sys.executable, "-c", BUSY_AT_EXIT], timeout=30, check=True)
    assert queue.counts().leased == 1
