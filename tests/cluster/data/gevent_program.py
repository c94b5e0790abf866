"""Programs that use the blocking client under gevent. The argument names one; each patches for itself."""

import os
import signal
import sys
import tempfile
from pathlib import Path


def patch(**options):
    from gevent import monkey

    monkey.patch_all(**options)


def new_client():
    import raftos

    return raftos.Client(timeout_s=30)


def use_queue(client, name):
    import threading

    import raftos

    stop = threading.Event()
    queue = client.replicated.open(name, raftos.WorkQueueV2)
    queue.put(name)
    client.replicated.consume(queue, lambda _: stop.set(), stop=stop)
    assert queue.counts().acknowledged == 1


def use_files(client, name):
    with tempfile.TemporaryDirectory() as folder:
        content = os.urandom(3_000_000)
        Path(folder, "a").write_bytes(content)
        client.files.put_tree(f"/{name}", folder)
        with client.files.open(f"/{name}/a", "rb") as file:
            assert file.read() == content


def use_everything(client, name):
    import threading

    changed = threading.Event()
    with client.kv.mirror(f"{name}/", on_change=lambda *_: changed.set()), client.lock("shared"):
        client.kv.put(f"{name}/a", "b")
        assert changed.wait(30)
    use_queue(client, name)
    use_files(client, name)


def many_greenlets():
    patch()
    import gevent

    clients = [new_client(), new_client()]
    jobs = [gevent.spawn(use_everything, clients[number % 2], f"many-{number}") for number in range(6)]
    gevent.joinall(jobs, raise_error=True)
    clients[0].close()
    clients[1].kv.put("left", "open")


def django_queries():
    patch()
    import django
    import gevent
    from django.conf import settings
    from django.db import connection

    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
    django.setup()
    client = new_client()

    def view(number):
        client.kv.put(f"django/{number}", "a")
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")
        connection.close()

    gevent.joinall([gevent.spawn(view, number) for number in range(10)], raise_error=True)


def own_event_loop():
    patch()
    import asyncio

    async def main():
        loop = asyncio.get_running_loop()
        client.kv.put("own", "loop")
        assert asyncio.get_running_loop() is loop

    with new_client() as client:
        asyncio.run(main())
        asyncio.run(main())


def forked_workers():
    patch()
    import gevent

    import raftos

    with new_client() as client:
        use_files(client, "forked")
        queue = client.replicated.open("forked", raftos.WorkQueueV2)
        mirror = client.kv.mirror("forked/")
        with client.lock("parent", ttl_s=2):
            children = []
            for _ in range(3):
                children.append(os.fork())
                if children[-1] == 0:
                    for number in range(30):
                        queue.put(number)
                        gevent.sleep(0.05)
                    sys.exit(0)
            for number in range(30):
                client.kv.put(f"forked/{number}", "a")
            assert [os.waitpid(child, 0)[1] for child in children] == [0, 0, 0]
        assert queue.counts().ready == 90
        assert len(mirror) == 30


def interrupt_in_the_loop():
    patch()
    import time

    with new_client() as client:
        client.kv.put("before", "a")
        loop = client._background._worker._loop
        loop.call_soon_threadsafe(signal.raise_signal, signal.SIGINT)
        try:
            time.sleep(30)
        except KeyboardInterrupt:
            client.kv.put("after", "a")
        else:
            sys.exit("the main greenlet was not interrupted")


def real_threads():
    patch(thread=False)
    with new_client() as client:
        use_everything(client, "real")


def only_threads_patched():
    patch(select=False, socket=False, ssl=False)
    with new_client() as client:
        use_everything(client, "only")


def queues_not_patched():
    patch(queue=False)
    with new_client() as client:
        use_everything(client, "queues")


def first_call_in_the_thread_pool():
    patch()
    import gevent

    def put():
        client.kv.put("pool", "a")

    pool = gevent.get_hub().threadpool
    client = new_client()
    pool.apply(lambda: expect_advice(put, advice="outside the pool"))
    pool.apply(lambda: gevent.spawn(expect_advice, put, advice="outside the pool").get())
    put()
    pool.apply(use_everything, (client, "pool"))
    use_everything(client, "after-pool")
    pool.apply(client.close)


def expect_advice(call, *args, advice="patch first"):
    from raftos.errors import InvalidInput

    try:
        call(*args)
    except InvalidInput as error:
        if advice not in error.message:
            raise
    else:
        sys.exit("the call was not rejected")


def patched_after_the_import():
    client = new_client()
    patch(ssl=False)
    expect_advice(client.kv.put, "late", "a")
    client.close()


def patched_after_the_first_call():
    import raftos

    with new_client() as client:
        client.kv.put("late", "a")
        patch(ssl=False)
        client.kv.put("late", "b")
        expect_advice(client.replicated.open, "late", raftos.WorkQueueV2)
        expect_advice(lambda: client.kv.mirror("late", on_change=print))
        expect_advice(use_files, client, "late")
        os._exit(0)  # After the patch, `threading` prints a KeyError when an older thread ends.


def async_client_patched_after_the_import():
    import asyncio

    from raftos import AsyncClient, WorkQueueV2

    async def main():
        async with AsyncClient(timeout_s=30) as client:
            queue = await client.replicated.open("async", WorkQueueV2)
            await queue.put("a")
            assert (await queue.counts()).ready == 1

    patch(ssl=False)
    asyncio.run(main())


if __name__ == "__main__":
    globals()[sys.argv[1]]()
