"""A writer and a watcher of one namespace's ConfigMaps, which check that Kubernetes' store loses nothing."""

from __future__ import annotations

import http.client
import itertools
import json
import ssl
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from typing import Any, NamedTuple

from tests.deploy.kubernetes import Kubernetes
from tests.network.namespaces import inside
from tests.waiting import wait_until

PATH = "/api/v1/namespaces/recorded/configmaps"
KEPT = 100
"""How many ConfigMaps exist at a time."""
PAUSE_S = 0.1
WRITE_S, WATCH_S = 3, 10
UNKNOWN = (OSError, http.client.HTTPException)


class Event(NamedTuple):
    type: str
    name: str
    version: int


class Record:
    """The acknowledged writes and the watched events. Create it with `recording`."""

    def __init__(self, cluster: Kubernetes, network: str) -> None:
        self._cluster = cluster
        self._network = network
        self._context = ssl.create_default_context(cafile=cluster.folder / "certificates" / "apiserver.crt")
        self.writes: list[Event] = []
        """The version of a delete is 0, because its response has none."""
        self.events: list[Event] = []
        self.unknown = 0
        self.first_version = int(self._list()["metadata"]["resourceVersion"])

    @contextmanager
    def _request(self, method: str, path: str, limit_s: int, body: Any = None) -> Iterator[Any]:
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self._cluster.token}", "Content-Type": f"application/{kind}"}
        connection = http.client.HTTPSConnection(
            self._cluster.address, 6443, timeout=limit_s, context=self._context
        )
        with closing(connection):
            with inside(self._network):
                connection.connect()
            connection.request(method, PATH + path, body and json.dumps(body), headers)
            yield connection.getresponse()

    def _list(self) -> Any:
        with self._request("GET", "", 60) as response:
            assert response.status == HTTPStatus.OK, response.read()
            return json.load(response)

    def is_compacted(self) -> bool:
        """Whether the version at which the record began can no longer be read."""
        query = f"?resourceVersion={self.first_version}&resourceVersionMatch=Exact"
        with self._request("GET", query, 60) as response:
            return bool(response.status == HTTPStatus.GONE)

    def write(self, stop: threading.Event) -> None:
        """Create, change and later delete ConfigMaps, without retries."""
        created: list[str] = []
        for number in itertools.count():
            name = f"map-{number}"
            if self._write("ADDED", name, "POST", {"metadata": {"name": name}, "data": {"a": "x" * 2048}}):
                created.append(name)
                self._write("MODIFIED", name, "PATCH", {"data": {"b": name}})
            if len(created) > KEPT:
                self._write("DELETED", created.pop(0), "DELETE")
            if stop.wait(PAUSE_S):
                return

    def _write(self, kind: str, name: str, method: str, body: Any = None) -> bool:
        path = "" if method == "POST" else f"/{name}"
        with suppress(*UNKNOWN), self._request(method, path, WRITE_S, body) as response:
            answer = json.load(response)
            if response.status < HTTPStatus.BAD_REQUEST:
                self.writes.append(Event(kind, name, int(answer["metadata"].get("resourceVersion", 0))))
                return True
            # "Not found" would be a lost object, and "already exists" a write that was applied twice.
            assert response.status >= HTTPStatus.TOO_MANY_REQUESTS, answer
        self.unknown += 1
        return False

    def watch(self, stop: threading.Event) -> None:
        """Watch, and resume after the last event whenever the watch ends."""
        while not stop.wait(PAUSE_S):
            version = self.events[-1].version if self.events else self.first_version
            query = f"?watch=1&resourceVersion={version}&timeoutSeconds={WATCH_S}"
            with suppress(*UNKNOWN), self._request("GET", query, 2 * WATCH_S) as response:
                for line in response if response.status == HTTPStatus.OK else ():
                    event = json.loads(line)
                    if event["type"] == "ERROR":
                        assert event["object"]["code"] != HTTPStatus.GONE, event
                        break
                    about = event["object"]["metadata"]
                    self.events.append(Event(event["type"], about["name"], int(about["resourceVersion"])))

    def check(self) -> None:
        """Each acknowledged write was watched once and in order, and the events add up to the stored maps."""

        def replayed() -> dict[str, int]:
            last = {each.name: each for each in list(self.events)}
            return {name: each.version for name, each in last.items() if each.type != "DELETED"}

        def stored() -> dict[str, int]:
            found = (each["metadata"] for each in self._list()["items"])
            own = (each for each in found if each["name"].startswith("map-"))
            return {each["name"]: int(each["resourceVersion"]) for each in own}

        wait_until("the events add up to the stored objects", lambda: replayed() == stored(), 60)
        assert all(one.version < other.version for one, other in itertools.pairwise(self.events))
        watched = {each._replace(version=0) if each.type == "DELETED" else each for each in self.events}
        assert not set(self.writes) - watched


@contextmanager
def _running(work: Callable[[threading.Event], None]) -> Iterator[None]:
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(work, stop)
        try:
            yield
        finally:
            stop.set()
            done.result()


@contextmanager
def recording(cluster: Kubernetes, network: str) -> Iterator[Record]:
    """Write and watch from the namespace `network` during the block, and check the record afterwards."""
    cluster.run("kubectl create namespace recorded")
    cluster.wait("kubectl -n recorded get configmap kube-root-ca.crt")
    record = Record(cluster, network)
    with _running(record.watch):
        with _running(record.write):
            yield record
        record.check()
