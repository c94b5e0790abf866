"""Conditional S3 writes are linearizable while keys are deleted and created again, and the leader dies."""

from __future__ import annotations

import hashlib
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random
from threading import Event
from typing import Any, NamedTuple

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from tests.cluster.harness.daemons import Cluster
from tests.history.linearizability import Call, linearize
from tests.history.operations import NEVER

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]

CLIENTS = 32
KEYS = ("a", "b", "c", "d", "e", "f")
PHASE_S = 8
ABSENT = ""


class Request(NamedTuple):
    """A request for one key. The model's state is the key's ETag, or ABSENT."""

    key: str
    verb: str
    expected: str
    written: str = ABSENT
    status: int | None = None
    """None if the outcome is unknown."""


def apply(state: str, request: Request) -> str | None:
    if request.status == 404:
        return state if state == ABSENT else None
    if request.status == 412:
        return state if state not in {request.expected, ABSENT} else None
    if state != request.expected:
        return None
    return state if request.verb == "head" else request.written


class Racer:
    """A client that reads a key's ETag, and then replaces or deletes exactly that object."""

    def __init__(self, s3: Any, number: int) -> None:
        self._s3 = s3
        self._number = number
        self._random = Random(number)
        self.calls: list[Call[Request]] = []

    def run(self, stop: Event) -> None:
        while not stop.is_set():
            try:
                self._race(self._random.choice(KEYS))
            except (BotoCoreError, ClientError):
                stop.wait(0.2)  # A read, or the upload of a copy's source, failed during the election.

    def _race(self, key: str) -> None:
        verb = self._random.choice(("put", "copy", "rewrite", "delete", "delete"))
        body = f"{self._number} {time.monotonic_ns()}".encode()
        source = f"source-{self._number}"
        if verb in {"copy", "rewrite"}:
            source += f"-{time.monotonic_ns()}"  # A late upload must not replace another source.
            self._s3.put_object(Bucket="race", Key=source, Body=body)
        etag = self._head(key)
        target = {"Bucket": "race", "Key": key} | ({"IfMatch": etag} if etag else {"IfNoneMatch": "*"})
        if verb == "delete" and not etag:
            verb = "put"
        written = ABSENT if verb == "delete" else f'"{hashlib.md5(body, usedforsecurity=False).hexdigest()}"'
        request = Request(key, verb, etag, written)
        invoked = time.monotonic()
        status = None
        with suppress(BotoCoreError):
            status = self._write(verb, target, body, f"race/{source}")
        if status is None or status >= 500:
            self.calls.append(Call(request, invoked, NEVER))
        elif status != 409:  # That status says only that nothing was written.
            assert status in {200, 204, 404, 412}
            self.calls.append(Call(request._replace(status=status), invoked, time.monotonic()))

    def _head(self, key: str) -> str:
        invoked = time.monotonic()
        try:
            etag = self._s3.head_object(Bucket="race", Key=key)["ETag"]
        except ClientError as error:
            if error.response["Error"]["Code"] != "404":
                raise
            etag = ABSENT
        self.calls.append(Call(Request(key, "head", etag, status=200), invoked, time.monotonic()))
        return etag

    def _write(self, verb: str, target: dict[str, str], body: bytes, source: str) -> int:
        try:
            if verb == "put":
                response = self._s3.put_object(**target, Body=body)
            elif verb == "copy":
                response = self._s3.copy_object(**target, CopySource=source)
            elif verb == "rewrite":
                response = self._s3.copy_object(**target, CopySource=source, ChecksumAlgorithm="SHA256")
            else:
                response = self._s3.delete_object(**target)
        except ClientError as error:
            response = error.response
        return response["ResponseMetadata"]["HTTPStatusCode"]


def test_conditional_writes_are_linearizable_through_a_leader_crash(cluster: Cluster, tmp_path) -> None:
    clients = []
    for member in cluster.members:
        with cluster.client(member) as client:
            keys = client.access.s3_keys()
            authority = client.access.authority()
        bundle = tmp_path / "authority.pem"
        bundle.write_text(authority or "")
        clients.append(
            boto3.client(
                "s3",
                endpoint_url=keys.endpoint,
                region_name="us-east-1",
                aws_access_key_id=keys.access_key,
                aws_secret_access_key=keys.secret_key,
                verify=str(bundle) if authority else None,
                config=Config(retries={"total_max_attempts": 1}, max_pool_connections=CLIENTS),
            )
        )
    clients[0].create_bucket(Bucket="race")
    racers = [Racer(clients[number % len(clients)], number) for number in range(CLIENTS)]
    stop = Event()
    with ThreadPoolExecutor(CLIENTS) as pool:
        running = [pool.submit(racer.run, stop) for racer in racers]
        try:
            time.sleep(PHASE_S)
            leader = cluster.leader()
            cluster.kill(leader)
            killed = time.monotonic()
            cluster.start(leader)
            time.sleep(PHASE_S)
        finally:
            stop.set()
    for each in running:
        each.result()

    calls = [call for racer in racers for call in racer.calls]
    for key in KEYS:
        verdict = linearize([call for call in calls if call.item.key == key], ABSENT, apply)
        assert verdict.accepted, (verdict.blamed, verdict.states)
    later = [call.item for call in calls if call.invoked > killed]
    assert {each.verb for each in later if each.status in {200, 204}} == {
        "head", "put", "copy", "rewrite", "delete"
    }  # fmt: skip
    assert {404, 412} <= {each.status for each in later}
