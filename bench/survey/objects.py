"""Files through S3, HTTP and the SDK, against SeaweedFS's S3. Both keep three copies, but it does not sync.

S3 requests are signed beforehand and sent on one connection, so that boto3's own time does not count.
"""

from __future__ import annotations

import os
import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from http.client import HTTPSConnection
from typing import NamedTuple
from urllib.parse import urlsplit

import boto3
from botocore.config import Config

from bench.files.seaweedfs import Remote, remote_of, seaweedfs
from bench.harness.figures import Row
from bench.harness.team import TEAM, UNVERIFIED
from bench.survey.inputs import FILE_BYTES, MB, make_file, make_tree, wait_replicated
from bench.survey.lab import TIMEOUT_S, Lab, returns
from bench.survey.timing import Stopwatch, Trial, expect

RANGES = 100
LISTINGS = 10


class Request(NamedTuple):
    method: str
    target: str
    body: bytes | None = None
    headers: Mapping[str, str] = {}


class Store:
    """The S3 API of one of the two systems."""

    def __init__(self, lab: Lab, remote: Remote) -> None:
        self._lab = lab
        self._remote = remote
        self._signer = boto3.client(
            "s3",
            endpoint_url=remote.endpoint,
            region_name="us-east-1",
            aws_access_key_id=remote.key,
            aws_secret_access_key=remote.secret,
            config=Config(signature_version="s3v4"),
        )
        remote.wait_writable()

    def sign(self, operation: str, **parameters: str) -> str:
        in_bucket = {name: value.removeprefix(f"{TEAM}/") for name, value in parameters.items()}
        url = urlsplit(self._signer.generate_presigned_url(operation, {"Bucket": TEAM, **in_bucket}))
        return f"{url.path}?{url.query}"

    def send(self, requests: Sequence[Request]) -> list[bytes]:
        """Return the bodies of the responses."""
        bodies = []
        address = urlsplit(self._remote.endpoint).netloc
        with closing(HTTPSConnection(address, timeout=TIMEOUT_S, context=UNVERIFIED)) as connection:
            for request in requests:
                connection.request(*request)
                response = connection.getresponse()
                bodies.append(response.read())
                expect(response.status // 100, 2)
        return bodies

    def puts(self, count: int) -> Trial:
        def trial(watch: Stopwatch) -> None:
            contents = {self._lab.name(): os.urandom(FILE_BYTES) for _ in range(count)}
            requests = [
                Request("PUT", self.sign("put_object", Key=key), body) for key, body in contents.items()
            ]
            with watch:
                self.send(requests)
            expect(self.send([self._get(key) for key in contents]), list(contents.values()))

        return trial

    def _get(self, key: str) -> Request:
        return Request("GET", self.sign("get_object", Key=key))

    def _receives(self, requests: Sequence[Request], bodies: list[bytes]) -> Trial:
        return returns(lambda: self.send(requests), bodies)

    def gets(self, contents: Mapping[str, bytes]) -> Trial:
        return self._receives([self._get(key) for key in contents], list(contents.values()))

    def heads(self, keys: Sequence[str]) -> Trial:
        return self._receives(
            [Request("HEAD", self.sign("head_object", Key=key)) for key in keys], [b""] * len(keys)
        )

    def ranges(self, key: str, content: bytes, size_bytes: int) -> Trial:
        starts = random.Random(0).choices(range(len(content) - size_bytes), k=RANGES)
        get = self._get(key)
        requests = [
            get._replace(headers={"Range": f"bytes={start}-{start + size_bytes - 1}"}) for start in starts
        ]
        return self._receives(requests, [content[start : start + size_bytes] for start in starts])

    def lists(self, prefix: str, count: int) -> Trial:
        requests = [Request("GET", self.sign("list_objects_v2", Prefix=prefix))] * LISTINGS
        return returns(lambda: [page.count(b"<Key>") for page in self.send(requests)], [count] * LISTINGS)

    def upload(self, name: str) -> None:
        """Copy a local file or directory to the stored path of its name."""
        self._remote.seconds("copyto", self._lab.folder / name, f"r:{name}")

    def uploads(self, megabytes: int) -> Trial:
        def trial(watch: Stopwatch) -> None:
            name, content = make_file(self._lab, megabytes)
            with watch:
                self.upload(name)
            expect(self.send([self._get(name)]), [content])
            wait_replicated(self._lab)

        return trial


def small(lab: Lab, ours: Store, peer: Store) -> Iterator[Row]:
    count = lab.size(200)
    tree, files = make_tree(lab, lab.size(1_000))
    ours.upload(tree)
    peer.upload(tree)
    contents = {f"{tree}/{path}": files[path] for path in sorted(files)[:count]}

    def put(watch: Stopwatch) -> None:
        new = {f"/{lab.name()}": os.urandom(FILE_BYTES) for _ in range(count)}
        with watch:
            for path, content in new.items():
                lab.client.files.put(path, content)
        expect([lab.client.files.cat(path) for path in new], list(new.values()))

    cat = returns(lambda: [lab.client.files.cat(f"/{key}") for key in contents], list(contents.values()))
    prefix = f"{tree}/"
    for what, own_trial, peer_trial in (
        (f"{count} small puts, S3", ours.puts(count), peer.puts(count)),
        (f"{count} small puts, SDK", put, peer.puts(count)),
        (f"{count} small gets, S3", ours.gets(contents), peer.gets(contents)),
        (f"{count} small gets, SDK", cat, peer.gets(contents)),
        (f"{count} heads, S3", ours.heads(list(contents)), peer.heads(list(contents))),
        (
            f"{LISTINGS} listings of {len(files):,}, S3",
            ours.lists(prefix, len(files)),
            peer.lists(prefix, len(files)),
        ),
    ):
        yield lab.row(f"{what}, against SeaweedFS", own_trial, peer_trial)


def large(lab: Lab, ours: Store, peer: Store) -> Iterator[Row]:
    megabytes = lab.size(100)
    yield lab.row(
        f"a put of {megabytes} MB, rclone, against SeaweedFS",
        ours.uploads(megabytes),
        peer.uploads(megabytes),
    )
    name, content = make_file(lab, megabytes)
    ours.upload(name)
    peer.upload(name)
    wait_replicated(lab)
    headers = {"Authorization": f"Bearer {lab.cluster.cli('token', 'show').strip()}"}
    request = Request("GET", f"/v1/files/content/{name}", headers=headers)
    for interface, trial in {
        "S3": ours.gets({name: content}),
        "HTTP": returns(lambda: ours.send([request]), [content]),
        "SDK": returns(lambda: lab.client.files.cat(f"/{name}"), content),
    }.items():
        yield lab.row(
            f"a get of {megabytes} MB, {interface}, against SeaweedFS", trial, peer.gets({name: content})
        )
    for what, size_bytes in {"4 KiB": 4096, "1 MB": MB}.items():
        trials = (each.ranges(name, content, size_bytes) for each in (ours, peer))
        yield lab.row(f"{RANGES} ranges of {what}, S3, against SeaweedFS", *trials)


def rows(lab: Lab) -> Iterator[Row]:
    with seaweedfs(lab.folder / "seaweedfs") as remote:
        ours = Store(lab, remote_of(lab.cluster))
        peer = Store(lab, remote)
        yield from small(lab, ours, peer)
        yield from large(lab, ours, peer)
