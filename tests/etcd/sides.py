"""Helpers for sending the same request to Debian's etcd and to raftos, and comparing the responses.

Revisions are compared relative to each server's initial revision. Cluster and member ids, terms and remaining
lease times are ignored.
"""

from __future__ import annotations

import base64
import http.client
import json
import subprocess
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any

from tests.waiting import wait_until

IGNORED_FIELDS = {"cluster_id", "member_id", "raft_term", "TTL"}
REVISIONS = {"rev", "revision", "mod_revision", "create_revision", "compact_revision"}
FIRST_READ_BYTES = 512
"""etcd reads this much of a stream at once, and may discard the rest when it sends its first response."""


def text(value: str | bytes) -> str:
    """Encode a value in base64, as etcd's JSON API requires."""
    return base64.b64encode(value.encode() if isinstance(value, str) else value).decode()


class Side:
    """A client of either server. In requests, `@3` means the server's initial revision plus 3."""

    def __init__(self, port: int, token: str = "", timeout_s: float = 10) -> None:
        self._connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout_s)
        self._headers = {"Content-Type": "application/json", **({"authorization": token} if token else {})}
        self._zero = 0
        self._zero = self._begin()

    def _begin(self) -> int:
        try:
            return int(self.call("/v3/kv/range", {"key": text("zz")})[1]["header"]["revision"])
        except BaseException:
            self.close()
            raise

    def call(self, path: str, body: Any) -> tuple[int, Any]:
        """Send a request, and return the status and the normalized response."""
        status, response = self._exchange(path, self._absolute(body))
        return status, self._relative(response)

    def _exchange(self, path: str, body: Any) -> tuple[int, Any]:
        self._connection.request("POST", path, json.dumps(body), self._headers)
        response = self._connection.getresponse()
        return response.status, json.load(response)

    def _responses(self, path: str, messages: list[Any]) -> Generator[Any]:
        body = "".join(json.dumps(each, separators=(",", ":")) for each in messages)
        assert len(body) <= FIRST_READ_BYTES
        self._connection.request("POST", path, body, self._headers)
        with closing(self._connection), self._connection.getresponse() as response:
            while True:
                yield json.loads(response.readline())

    def changes(self, wanted: Any, last: str) -> list[Any]:
        """Return a watch's events up to the first for key `last`."""
        found: list[Any] = []
        with closing(self._responses("/v3/watch", self._absolute([{"create_request": wanted}]))) as responses:
            while not found or found[-1]["kv"]["key"] != last:
                found += self._relative(next(responses))["result"].get("events", [])
        return found

    def stream(self, path: str, messages: list[Any], count: int) -> list[Any]:
        """The first `count` responses to several messages in one stream."""
        with closing(self._responses(path, self._absolute(messages))) as responses:
            return self._relative(list(islice(responses, count)))

    def close(self) -> None:
        self._connection.close()

    def _absolute(self, value: Any) -> Any:
        match value:
            case dict():
                return {name: self._absolute(each) for name, each in value.items()}
            case list():
                return [self._absolute(each) for each in value]
            case str() if value.startswith("@"):
                return self._zero + int(value[1:])
            case _:
                return value

    def _relative(self, value: Any) -> Any:
        match value:
            case dict():
                return {
                    name: int(each) - self._zero if name in REVISIONS else self._relative(each)
                    for name, each in value.items()
                    if name not in IGNORED_FIELDS
                }
            case list():
                return [self._relative(each) for each in value]
            case _:
                return value


@contextmanager
def debians_etcd(folder: Path, port: int, peer_port: int) -> Iterator[None]:
    """Run a single-member etcd on loopback."""
    client, peer = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{peer_port}"
    options = {
        "data-dir": str(folder),
        "listen-client-urls": client,
        "advertise-client-urls": client,
        "listen-peer-urls": peer,
        "initial-advertise-peer-urls": peer,
        "initial-cluster": f"default={peer}",
    }
    command = ["etcd", *(f"--{name}={value}" for name, value in options.items())]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until("etcd answers", lambda: _answers(port))
            yield
        finally:
            process.terminate()


def _answers(port: int) -> bool:
    with suppress(OSError), closing(Side(port)):
        return True
    return False
