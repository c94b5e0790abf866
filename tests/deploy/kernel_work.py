"""The work that runs throughout the test on three kernels. It is light, because the guests are slow."""

import asyncio
import hashlib
import random
import re
import time
from itertools import count

from raftos.errors import NotFound, Unavailable
from tests.cluster.harness.workload import PATIENT_S, Workload
from tests.deploy.kernel_guests import LIMIT_S
from tests.waiting import wait_until

PAUSE_S = 1
FILE_SIZES = (100, 5_000, 100_000)
WRITE_TIMEOUT_S = 30
FINISH_FILE = "/srv/finish"
# Only the checkpoint has the random seed, so an attempt that starts from scratch gets another result.
JOB = f"""
import hashlib, json, os, pathlib, time

saved = pathlib.Path(os.environ["RAFTOS_CHECKPOINT"], "state")
step, digest = json.loads(saved.read_text()) if saved.exists() else (0, os.urandom(8).hex())
while not os.path.exists("{FINISH_FILE}"):
    step += 1
    digest = hashlib.sha256(digest.encode()).hexdigest()
    saved.with_name("new").write_text(json.dumps([step, digest]))
    saved.with_name("new").replace(saved)
    print("step", step, digest, flush=True)
    time.sleep(2)
pathlib.Path(os.environ["RAFTOS_RESULT"]).write_text(json.dumps([step, digest]))
"""


def content_of(number):
    return random.Random(number).randbytes(FILE_SIZES[number % len(FILE_SIZES)])


class Clients(Workload):
    """The mixed workload with its history, and a client that adds a key, a file and a message per round."""

    def __init__(self, site):
        super().__init__(site, seed=1)
        self.errors = []
        """Why rounds failed."""
        self._keys = []
        self._files = []
        self._messages = []

    async def _work(self):
        endpoints = self._cluster.endpoints
        async with asyncio.TaskGroup() as group:
            group.create_task(self._write_rounds())
            for first, endpoint in enumerate(endpoints):
                user = self._user(endpoint, endpoints[first:] + endpoints[:first], PATIENT_S)
                group.create_task(self._act_slowly(user))

    async def _act_slowly(self, user):
        async with user.client:
            while not self._stop.is_set():
                await user.act()
                await asyncio.sleep(PAUSE_S)

    async def _write_rounds(self):
        async with self._cluster.async_client(self._cluster.endpoints, WRITE_TIMEOUT_S) as client:
            await client.chat.create("rounds")
            for number in count():
                if self._stop.is_set():
                    return
                try:
                    await self._write_round(client, number)
                except Unavailable as error:
                    self.errors.append(f"{time.ctime()}: {error!r}")
                await asyncio.sleep(2 * PAUSE_S)

    async def _write_round(self, client, number):
        await client.kv.put(f"rounds/{number}", str(number))
        self._keys.append(number)
        await client.files.put(f"/rounds/{number}", content_of(number))
        self._files.append(number)
        sent = await client.chat.send("rounds", str(number))
        self._messages.append((sent.sequence, str(number)))

    def wait_for_rounds(self):
        goal = len(self._messages) + 2  # The first may have started earlier.
        wait_until("writes are acknowledged", lambda: self._failure or len(self._messages) >= goal, LIMIT_S)
        self._raise_failure()

    def check_rounds(self, client):
        """Check everything that was acknowledged before this call."""
        keys = {f"rounds/{number}": (b"%d" % number, 1) for number in self._keys.copy()}
        stored = {each.key: (each.value, each.version) for each in client.kv.list("rounds/")}
        assert keys.items() <= stored.items()

        sent = set(self._messages)
        history = [(each.sequence, each.text) for each in client.chat.history("rounds", since=0)]
        assert sent <= set(history)
        assert [sequence for sequence, _ in history] == list(range(1, len(history) + 1))
        assert len({text for _, text in history}) == len(history), "a message was stored twice"

        for number in self._files.copy():
            assert client.files.cat(f"/rounds/{number}") == content_of(number), number


class Job:
    """A job that extends a chain of hashes until `FINISH_FILE` exists on its host."""

    def __init__(self, client, folder):
        self._client = client
        script = folder / "chain.py"
        script.write_text(JOB)
        # Each of the test's six faults may cost it an attempt.
        self._id = client.jobs.submit(script, losses=10, auto_checkpoint=True, checkpoint_interval_s=10).id
        self.wait_for_progress()
        wait_until("the job has a checkpoint", self._has_checkpoint, LIMIT_S, PAUSE_S)
        self._first_step = self._steps()[0]

    def _has_checkpoint(self):
        stored = self._client.jobs.checkpoint(self._id)
        return stored and stored.attempt

    def show(self):
        return self._client.tasks.show(self._id)

    def _steps(self):
        """The numbers and digests that the running attempt has printed."""
        task = self.show()
        assert task.state not in {"failed", "lost", "cancelled", "succeeded"}, task
        if task.state != "running":
            return []
        try:
            printed = b"".join(each.data for each in self._client.tasks.logs(self._id)).decode()
        except (NotFound, Unavailable):  # The cluster may not know yet that the attempt is lost.
            return []
        return [(int(step), digest) for step, digest in re.findall(r"step (\d+) (\w{64})", printed)]

    def wait_for_progress(self):
        seen = set()

        def has_advanced():
            seen.update(self._steps()[-1:])
            return len(seen) > 1

        wait_until("the job makes progress", has_advanced, LIMIT_S, PAUSE_S)

    def check_result(self):
        task = self._client.tasks.wait(self._id, timeout_s=LIMIT_S)
        assert task.state == "succeeded", task
        assert task.attempt > 1, "no attempt needed the checkpoint"
        [(last, digest)] = self._client.jobs.gather(self._id, merge="list").value
        first, expected = self._first_step
        assert last > first
        for _ in range(first, last):
            expected = hashlib.sha256(expected.encode()).hexdigest()
        assert digest == expected
