"""The same request sent to Debian's etcd and to raftos, and what differs in the answers.

Revisions are compared as distances from the one each side began with; ids of clusters and members, terms and
the time a lease has left are their own.
"""

from __future__ import annotations

import base64
import http.client
import json
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.cluster.harness.daemons import wait_until

OWN = {"cluster_id", "member_id", "raft_term", "TTL"}
REVISIONS = {"revision", "mod_revision", "create_revision", "compact_revision"}


def text(value: str | bytes) -> str:
    """Bytes as the API has them."""
    return base64.b64encode(value.encode() if isinstance(value, str) else value).decode()


class Side:
    """One of both. In requests `@3` is the third revision from where it began."""

    def __init__(self, port: int, token: str = "") -> None:
        self._connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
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
        """The status and the answer, made comparable."""
        self._connection.request("POST", path, json.dumps(self._absolute(body)), self._headers)
        answer = self._connection.getresponse()
        return answer.status, self._relative(json.load(answer))

    def changes(self, wanted: Any, last: str) -> list[Any]:
        """All that a watch is told, up to the change of the key `last`. It uses the connection up."""
        body = json.dumps(self._absolute({"create_request": wanted}))
        self._connection.request("POST", "/v3/watch", body, self._headers)
        answer, found = self._connection.getresponse(), list[Any]()
        while not found or found[-1]["kv"]["key"] != last:
            found += self._relative(json.loads(answer.readline()))["result"].get("events", [])
        return found

    def stream(self, path: str, messages: list[Any], count: int) -> list[Any]:
        """The first `count` responses to several messages in one body."""
        self._connection.request(
            "POST", path, "".join(map(json.dumps, self._absolute(messages))), self._headers
        )
        with closing(self._connection), self._connection.getresponse() as answer:
            return [self._relative(json.loads(answer.readline())) for _ in range(count)]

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
                    if name not in OWN
                }
            case list():
                return [self._relative(each) for each in value]
            case _:
                return value


@contextmanager
def debians_etcd(folder: Path, port: int, peer_port: int) -> Iterator[None]:
    """One member of etcd on loopback."""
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
