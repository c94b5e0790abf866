"""Applications that know one address: `programs.py KIND NAME`. Each prints a line for each round of work.

The exit of one is a lost lock, a broken stream or a wrong result.
"""

import itertools
import os
import sys
import time
from pathlib import Path

import raftos
from raftos.errors import Unavailable

PAUSE_S = 0.5


def repeat(work, transient):
    for number in itertools.count():
        try:
            work(str(number))
            print("served", flush=True)
        except transient as error:
            print("failed", repr(error), flush=True)
        time.sleep(PAUSE_S)


def sdk(name):
    def work(text):
        client.kv.put(name, text)
        client.chat.send(name, text, sender=name)
        next(change for change in changes if change.value == text.encode())
        next(message for message in messages if message.text == text)
        assert not lock.lost

    with raftos.Client() as client, client.lock(name) as lock:
        client.chat.create(name)
        changes = iter(client.kv.watch(name, since=0, values=True))
        messages = iter(client.chat.follow(name, since=0))
        repeat(work, Unavailable)


def s3_client():
    import boto3

    return boto3.client(
        "s3",
        endpoint_url=os.environ["RAFTOS_ENDPOINTS"],
        aws_access_key_id=os.environ["AWS_ACCESS_KEY_ID"],
        aws_secret_access_key=os.environ["AWS_SECRET_ACCESS_KEY"],
        region_name="us-east-1",
        verify=os.environ["SSL_CERT_FILE"],
    )


def s3(name):
    from botocore.exceptions import ClientError

    def work(text):
        client.put_object(Bucket="shared", Key=name, Body=text)
        assert client.get_object(Bucket="shared", Key=name)["Body"].read() == text.encode()

    client = s3_client()
    repeat(work, ClientError)


def timed_put(name):
    """Connect, wait for the file `$GATE`, and print the seconds that a put takes."""
    client = s3_client()
    client.put_object(Bucket="shared", Key=name, Body="first")
    print("connected", flush=True)
    while not Path(os.environ["GATE"]).exists():
        time.sleep(0.05)
    began_s = time.monotonic()
    client.put_object(Bucket="shared", Key=name, Body="second")
    print(time.monotonic() - began_s)


def fallback(key):
    def work(_):
        try:
            client.kv.get(key)
        except Unavailable:
            assert client.kv.get(key, stale=True).value == b"on"
            print("stale", flush=True)

    with raftos.Client(timeout_s=float(os.environ.get("TIMEOUT_S", "4"))) as client:
        client.kv.put(key, "on")
        repeat(work, Unavailable)


def mount(directory):
    def work(text):
        path = Path(directory, f"file{text}")
        with path.open("w") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        assert path.read_text() == text

    repeat(work, OSError)


if __name__ == "__main__":
    {"sdk": sdk, "s3": s3, "timed-put": timed_put, "fallback": fallback, "mount": mount}[sys.argv[1]](
        sys.argv[2]
    )
