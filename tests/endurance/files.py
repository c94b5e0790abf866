"""Load: file and S3 requests, a third of them refused, aborted or slow."""

import os
import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

CLIENTS = 6
SMALL = os.urandom(2_000)
MEDIUM = os.urandom(200_000)
LARGE = os.urandom(9 * 1024 * 1024)
"""Three chunks, and more than the socket buffers hold."""
STALL_S = 0.3


class Route:
    """One member's file API, or its S3 API if `keys` are given."""

    def __init__(self, cluster, member, keys=None):
        self.cluster, self.member, self.keys = cluster, member, keys

    def begin(self, method, path, body=b"", headers=None):
        """Send the head of a request. The caller sends `body` and closes the connection."""
        headers = {"Content-Length": str(len(body)), **(headers or {})}
        if self.keys is None:
            return self.cluster.send(self.member, f"/v1/files/content{path}", None, headers, method)
        request = AWSRequest(method, self.member.endpoint + path, headers, body)
        S3SigV4Auth(Credentials(self.keys.access_key, self.keys.secret_key), "s3", "us-east-1").add_auth(
            request
        )
        return self.cluster.send(self.member, path, None, dict(request.headers), method)

    def request(self, method, path, body=b"", headers=None):
        with closing(self.begin(method, path, body, headers)) as connection:
            connection.send(body)
            return self.cluster.receive(connection)


def _path():
    return f"/pool/{random.randrange(500)}"


def put(route):
    answer = route.request("PUT", _path(), random.choice([os.urandom(2_000), MEDIUM]))
    assert answer.status in {200, 201}, answer


def get(route):
    assert route.request("GET", "/pool/small").body == SMALL


def get_range(route):
    assert route.request("GET", "/pool/medium", headers={"Range": "bytes=100-"}).body == MEDIUM[100:]


def get_missing(route):
    assert route.request("GET", "/pool/missing").status == 404


def put_existing(route):
    assert route.request("PUT", "/pool/small", SMALL, {"If-None-Match": "*"}).status == 412


def put_over_quota(route):
    answer = route.request("PUT", "/full/file", SMALL)
    assert answer.status >= 400, answer


def copy_part_over_quota(route):
    created = route.request("POST", "/full/copy?uploads=").body.decode()
    target = "/full/copy?uploadId=" + re.search(r"<UploadId>(.*)</UploadId>", created)[1]
    answer = route.request("PUT", f"{target}&partNumber=1", headers={"x-amz-copy-source": "/pool/large"})
    assert b"QuotaExceeded" in answer.body, answer
    assert route.request("DELETE", target).status == 204


def abort_upload(route):
    with closing(route.begin("PUT", "/pool/aborted", MEDIUM)) as connection:
        connection.send(MEDIUM[: random.randrange(len(MEDIUM))])
        time.sleep(random.choice([0, 0.01, STALL_S]))


def abort_download(route):
    with closing(route.begin("GET", "/pool/large")):
        time.sleep(random.choice([0, 0.01, STALL_S]))


def slow_upload(route):
    with closing(route.begin("PUT", _path(), MEDIUM)) as connection:
        connection.send(MEDIUM[:1_000])
        time.sleep(STALL_S)
        connection.send(MEDIUM[1_000:])
        assert route.cluster.receive(connection).status in {200, 201}


def slow_download(route):
    with closing(route.begin("GET", "/pool/large")) as connection:
        time.sleep(STALL_S)
        assert route.cluster.receive(connection).body == LARGE


NORMAL = (put, get, get_range)
FAULTY = (
    get_missing,
    put_existing,
    put_over_quota,
    copy_part_over_quota,
    abort_upload,
    abort_download,
    slow_upload,
    slow_download,
)


def run(cluster, count):
    with cluster.client(timeout_s=30) as client:
        keys = client.access.s3_keys()
        client.files.mkdir("/full")
        client.files.set("/full", quota_bytes=1_000)
        for name, content in {"small": SMALL, "medium": MEDIUM, "large": LARGE}.items():
            client.files.put(f"/pool/{name}", content)

    def send(number):
        kinds = NORMAL if number % 3 else FAULTY
        action = kinds[number // 3 % len(kinds)]
        use_s3 = action is copy_part_over_quota or random.random() < 0.5
        action(Route(cluster, random.choice(cluster.members), keys if use_s3 else None))

    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(send, range(count)))
