"""A member that serves S3 on its own thread, and its boto3 clients."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from threading import Event, Thread
from typing import Any

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from raftos.client import Client
from raftos.state.command import encode_request, new_request_id
from raftos.state.domains.files import GROUPS, MAX_PLACED, Place, Placing
from tests.unit.api.harness import TOKEN, Api

MIB = 1024 * 1024


class Served:
    """A member that runs on its own thread, because boto3 blocks."""

    def __init__(self, folder: Path) -> None:
        self._ready, self._stop = Event(), asyncio.Event()
        self._loop: asyncio.AbstractEventLoop
        self.api: Api
        self._thread = Thread(target=asyncio.run, args=(self._run(folder),))
        self._thread.start()
        assert self._ready.wait(20)

    async def _run(self, folder: Path) -> None:
        self._loop = asyncio.get_running_loop()
        async with Api(folder, keeps_files=True) as self.api:
            # No planner runs in this test, so assign the placement groups by hand.
            places = [Placing(group, 0, ("id-n1",)) for group in range(GROUPS)]
            commands = [Place(tuple(places[at : at + MAX_PLACED])) for at in range(0, GROUPS, MAX_PLACED)]
            self.api.cluster.commit([encode_request(new_request_id(1), command) for command in commands], 1)
            self._ready.set()
            await self._stop.wait()

    def expire(self) -> None:
        """Run the planners until all deleted files have expired."""

        async def expire() -> None:
            member = self.api.member
            while commands := await member.reads.due(member.consensus.cluster_time_ms()):
                for command in commands:
                    await member.submit_own(command, time.monotonic() + 10)

        self.run(expire())

    def run(self, what: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(what, self._loop).result(20)

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(20)

    @property
    def endpoint(self) -> str:
        return f"http://127.0.0.1:{self.api.port}"

    def client(
        self, token: str = TOKEN, *, as_over_tls: bool = False, host: str = "127.0.0.1", **config: Any
    ) -> Any:
        """Return a boto3 client for a login. With `as_over_tls`, it sends trailing checksums, as over
        HTTPS.
        """
        with Client([self.endpoint], token=token) as own:
            found = own.access.s3_keys()
        client = boto3.client(
            "s3",
            endpoint_url=f"{'https' if as_over_tls else 'http'}://{host}:{self.api.port}",
            region_name="eu-north-1",
            aws_access_key_id=found.access_key,
            aws_secret_access_key=found.secret_key,
            config=Config(retries={"total_max_attempts": 1}, **config),
        )
        client.meta.events.register("before-send.s3", _send_in_the_clear)
        return client


def _send_in_the_clear(request: Any, **_: object) -> None:
    request.url = request.url.replace("https:", "http:")


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    found = Served(tmp_path_factory.mktemp("member"))
    yield found
    found.close()


@pytest.fixture
def s3(served: Served) -> Any:
    """A boto3 client, with the bucket `docs` created."""
    client = served.client()
    client.create_bucket(Bucket="docs")
    return client


def code_of(call: Callable[..., Any], **given: Any) -> tuple[int, str]:
    with pytest.raises(ClientError) as refused:
        call(**given)
    response = refused.value.response
    return response["ResponseMetadata"]["HTTPStatusCode"], response["Error"]["Code"]
