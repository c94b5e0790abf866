"""The client under eventlet, and a consumer under anyio, each case in a process of its own."""

import os
import subprocess
import sys

import pytest

from raftos.testing import Cluster

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

CANCELLED_CONSUMER = """
import sys
import anyio
import raftos

async def main(ending):
    async def handle(lease):
        group.cancel_scope.cancel()
        if ending == "waits":
            await anyio.sleep_forever()

    async with raftos.AsyncClient(timeout_s=60) as client:
        queue = await client.replicated.open(ending, raftos.WorkQueueV2)
        await queue.put("a")
        async with anyio.create_task_group() as group:
            group.start_soon(client.replicated.consume, queue, handle)
        counts = await queue.counts()
        print(f"ready={counts.ready} leased={counts.leased}")

anyio.run(main, sys.argv[1])
"""
PUT = 'raftos.Client(timeout_s=60).kv.put("a", "b")'


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("libraries")
    command = [sys.executable, "-m", "pip", "install", "-q", "--target", folder, "anyio>=4", "eventlet>=0.36"]
    subprocess.run(command, check=True)

    def run_program(source, *arguments):
        return subprocess.run(
            [sys.executable, "-c", source, *arguments], env=os.environ | {"PYTHONPATH": str(folder)},
            capture_output=True, text=True, timeout=90, check=False,
        )  # fmt: skip

    with Cluster(1):
        yield run_program


@pytest.mark.parametrize(("ending", "ready"), [("waits", 1), ("returns", 0)])
def test_consumer_that_anyio_cancels_reports_its_item(run, ending, ready):
    assert run(CANCELLED_CONSUMER, ending).stdout == f"ready={ready} leased=0\n"


@pytest.mark.parametrize(
    "start",
    [
        "import eventlet; eventlet.monkey_patch(); import raftos",
        "import raftos, eventlet; eventlet.monkey_patch()",
    ],
)
def test_first_call_under_eventlet_names_the_remedy(run, start):
    ran = run(f"{start}; {PUT}")
    assert ran.returncode == 1
    assert "monkey_patch(thread=False)" in ran.stderr


def test_remedy_for_eventlet_works(run):
    assert run(f"import eventlet; eventlet.monkey_patch(thread=False); import raftos; {PUT}").returncode == 0
