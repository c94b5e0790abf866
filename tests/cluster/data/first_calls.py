"""Eight threads make this process's first calls to every namespace: `python first_calls.py SEED`."""

import random
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from raftos import Client, WorkQueueV2
from raftos.errors import LimitReached, NotFound

THREADS = 8


def use_trigger(client, name):
    client.triggers.apply(name, ["true"], cron="@yearly")
    client.triggers.remove(name)


def use_service(client, name):
    client.services.run(name, ["true"], ports=["http"], check="tcp", replicas=0)
    client.services.remove(name)


def use_job(client, name):
    Path(f"{name}.sh").write_text("true\n")
    client.tasks.cancel(client.jobs.submit(f"{name}.sh", gpu=1).id)


def use_lock(client, name):
    with client.lock(name):
        client.lock.list()


def use_flow(client, name):
    client.flows.list()
    with suppress(NotFound):
        client.flows.show(1)


def use_replicated(client, name):
    queue = client.replicated.open(f"queues/{name}", WorkQueueV2)
    queue.put({"to": name})
    queue.ack(queue.take().id)


def use_snapshot(client, name):
    with suppress(LimitReached):  # A member sends only four at a time.
        client.snapshot.save(f"{name}.snapshot")


CALLS = {
    "access": lambda client, name: client.access.policies(),
    "backup": lambda client, name: client.backup.list("backups"),
    "beacons": lambda client, name: client.beacons.list(name),
    "chat": lambda client, name: client.chat.rooms(),
    "dask": lambda client, name: client.dask(workers=1),  # Entering the block would need Dask.
    "files": lambda client, name: client.files.put(f"/{name}", b"text"),
    "flows": use_flow,
    "jobs": use_job,
    "kv": lambda client, name: client.kv.put(name, b"value"),
    "leader": lambda client, name: client.leader.show(),
    "ledger": lambda client, name: client.ledger.accounts(),
    "lock": use_lock,
    "machines": lambda client, name: client.machines.list(),
    "members": lambda client, name: client.members.list(),
    "quota": lambda client, name: client.quota.list(),
    "replicated": use_replicated,
    "secrets": lambda client, name: client.secrets.set(name, b"value"),
    "services": use_service,
    "sessions": lambda client, name: client.sessions.list(),
    "snapshot": use_snapshot,
    "tasks": lambda client, name: client.tasks.submissions(limit=1),
    "teams": lambda client, name: client.teams.list(),
    "triggers": use_trigger,
    "usage": lambda client, name: client.usage.report(),
    "volumes": lambda client, name: client.volumes.list(),
}


def main():
    """With an even seed the threads race for one type at a time; with an odd one, for shared imports."""
    seed = int(sys.argv[1])
    barrier = threading.Barrier(THREADS, timeout=120)
    sys.setswitchinterval(0.000_01)  # As on a busy host, a thread is interrupted anywhere.

    def call_all(number):
        order = random.Random(seed * THREADS + number * (seed % 2)).sample(list(CALLS), len(CALLS))
        try:
            with Client(timeout_s=60) as client:
                for namespace in order:
                    barrier.wait()
                    CALLS[namespace](client, f"p{seed}-t{number}")
        except threading.BrokenBarrierError:
            return False
        except BaseException:
            barrier.abort()
            raise
        return True

    with ThreadPoolExecutor(THREADS) as threads:
        finished = list(threads.map(call_all, range(THREADS)))
    assert all(finished)


if __name__ == "__main__":
    main()
