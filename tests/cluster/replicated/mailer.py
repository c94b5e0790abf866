"""`mailer blocking|async PORT`: sends a mail for each item, with default options, until SIGTERM."""

import asyncio
import signal
import smtplib
import sys
import threading

import raftos


def send(lease):
    with smtplib.SMTP("127.0.0.1", int(sys.argv[2]), local_hostname="localhost", timeout=30) as server:
        server.sendmail(
            "shop@example.com", "ada@example.com", f"Subject: {lease.item}\r\n\r\n{lease.attempt}"
        )


def consume_blocking(stop):
    with raftos.Client() as client:
        queue = client.replicated.open("mail", raftos.WorkQueueV2)
        print("opened", flush=True)
        client.replicated.consume(queue, send, stop=stop)


async def consume_async(stop):
    async with raftos.AsyncClient() as client:
        queue = await client.replicated.open("mail", raftos.WorkQueueV2)
        print("opened", flush=True)
        await client.replicated.consume(queue, lambda lease: asyncio.to_thread(send, lease), stop=stop)


if __name__ == "__main__":
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    if sys.argv[1] == "async":
        asyncio.run(consume_async(stopping))
    else:
        consume_blocking(stopping)
