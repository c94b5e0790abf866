"""What the S3 target sends, against a mock on loopback."""

import base64
import hashlib
import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace
from urllib.parse import parse_qsl, urlsplit

import pytest

from raftos.backup.results import TargetError
from raftos.backup.s3_target import PUT_ATTEMPTS, S3Target, require_credentials
from raftos.backup.target import CONFIG
from raftos.errors import InvalidInput


class StrictBucket(BaseHTTPRequestHandler):
    """Requires a checksum, as Object Lock does, or rejects it. It has no `DeleteObjects`."""

    def do_PUT(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.checksums.append(checksum := self.headers["x-amz-checksum-sha256"])
        if self.server.timeouts:
            self.server.timeouts -= 1
            return self.answer(400, b"<Error><Code>RequestTimeout</Code></Error>")
        if self.server.rejection:
            if checksum:
                return self.answer(self.server.rejection)
        elif checksum != base64.b64encode(hashlib.sha256(body).digest()).decode():
            return self.answer(400)
        self.server.objects[self.path] = body
        return self.answer(200)

    def do_DELETE(self):
        del self.server.objects[self.path]
        self.answer(204)

    def do_POST(self):
        self.answer(405)

    def do_GET(self):
        """List two objects, and never send a continuation token."""
        if self.path in self.server.objects:
            return self.answer(200, self.server.objects[self.path])
        query = dict(parse_qsl(urlsplit(self.path).query))
        if self.server.html or self.server.is_intercepted(query):
            return self.answer(200, b"<html><body>Welcome</body></html>")
        keys = sorted(path.removeprefix("/bucket/") for path in self.server.objects)
        keys = [
            key
            for key in keys
            if key.startswith(query.get("prefix", "")) and key > query.get("start-after", "")
        ]
        fields = "<Size>1</Size><LastModified>2027-01-01T00:00:00Z</LastModified>"
        items = "".join(f"<Contents><Key>{key}</Key>{fields}</Contents>" for key in keys[:2])
        truncated = f"<IsTruncated>{str(len(keys) > 2).lower()}</IsTruncated>"
        return self.answer(200, f"<ListBucketResult>{truncated}{items}</ListBucketResult>".encode())

    def do_HEAD(self):
        self.answer(200 if self.server.html == "always" or self.path in self.server.objects else 404)

    def answer(self, status, body=b""):
        self.send_response(status)
        self.send_header("ETag", '"1"')
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture(autouse=True)
def no_aws_variables(monkeypatch):
    for name in [each for each in os.environ if each.startswith("AWS_")]:
        monkeypatch.delenv(name)


@pytest.fixture
def server(monkeypatch):
    with HTTPServer(("127.0.0.1", 0), StrictBucket) as server:
        server.objects, server.checksums, server.rejection = {}, [], None
        server.timeouts = 0
        server.html = None
        server.is_intercepted = lambda _query: False
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        yield server
        server.shutdown()


def test_writes_have_a_checksum_and_deletes_are_single(server):
    target = S3Target("s3://bucket/main")
    target.write("a", b"content")
    assert server.objects == {"/bucket/main/a": b"content"}
    target.delete("a")
    assert not server.objects


@pytest.mark.parametrize("status", [400, 403, pytest.param(501, marks=pytest.mark.nightly)])
def test_rejected_checksum_is_omitted(server, status):
    server.rejection = status
    target = S3Target("s3://bucket")
    target.write("a", b"1")
    server.checksums.clear()
    target.write("b", b"2")
    assert server.objects == {"/bucket/a": b"1", "/bucket/b": b"2"}
    assert server.checksums == [None]


def test_checksum_stays_once_the_store_has_accepted_one(server):
    target = S3Target("s3://bucket")
    target.write("a", b"1")
    server.rejection = 400
    with pytest.raises(TargetError):
        target.write("b", b"2")
    assert all(server.checksums)


@pytest.mark.parametrize(
    ("given", "missing"),
    [
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    ],
)
def test_incomplete_credentials_are_rejected(monkeypatch, given, missing):
    """The check only reads the environment; no store is created."""
    monkeypatch.setenv(given, "unused")
    with pytest.raises(InvalidInput, match=missing):
        require_credentials("s3://bucket")
    monkeypatch.setenv(missing, "unused")
    require_credentials("s3://bucket")


def test_lock_that_is_granted_late_is_renewed_before_use(server, monkeypatch):
    def clock():
        return 40 * bool(server.checksums)

    monkeypatch.setattr("raftos.backup.s3_target.time", SimpleNamespace(time=clock, monotonic=clock))
    target = S3Target("s3://bucket")
    with target.lock():
        target.write("a", b"1")
    assert server.objects == {"/bucket/a": b"1"}


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("AWS_ENDPOINT_URL_S3", "127.0.0.1:{port}"),
        ("AWS_ENDPOINT_URL_S3", "localhost"),
        ("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:port"),
        ("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:{port}\n"),
        ("AWS_ACCESS_KEY_ID", "key\n"),
        ("AWS_SESSION_TOKEN", "token\r"),
    ],
)
def test_malformed_variable_is_named(server, monkeypatch, name, value):
    monkeypatch.setenv(name, value.format(port=server.server_port))
    with pytest.raises(InvalidInput, match=name):
        S3Target("s3://bucket")


def test_listing_continues_without_a_token(server):
    server.objects = {f"/bucket/main/packs/{number}": b"1" for number in range(5)}
    target = S3Target("s3://bucket/main")
    assert set(target.sizes("packs")) == set("01234")
    assert set(target.markers("packs")) == set("01234")
    assert target.sizes("other") == {}


def test_html_is_not_an_empty_listing(server):
    target = S3Target("s3://bucket")
    assert target.entries() == set()
    server.html = "always"
    with pytest.raises(TargetError, match="not an S3 listing"):
        target.entries()
    server.html = "for listings"
    target.write("packs/a", b"1")
    with pytest.raises(TargetError, match="not an S3 listing"):
        target.sizes("packs")


def test_upload_that_times_out_is_retried_with_its_checksum(server):
    target = S3Target("s3://bucket")
    server.timeouts = PUT_ATTEMPTS + 2
    with pytest.raises(TargetError, match="RequestTimeout"):
        target.write("a", b"1")
    target.write("a", b"1")
    assert server.objects == {"/bucket/a": b"1"}
    assert all(server.checksums)


def opened_target(server):
    """Return a target with three objects in each folder, whose configuration has been read."""
    folders = ("backups", "damage", "lock", "packs", "readers")
    names = [CONFIG, *(f"{folder}/{number}" for folder in folders for number in range(3))]
    server.objects = {f"/bucket/main/{name}": b"1" for name in names}
    target = S3Target("s3://bucket/main")
    target.read(CONFIG)
    return target


@pytest.mark.parametrize("folder", ["backups", "damage", "lock", "packs", "readers"])
def test_html_for_one_folder_is_not_an_empty_listing(server, folder):
    target = opened_target(server)
    assert set(target.sizes(folder)) == set("012")
    server.is_intercepted = lambda query: "delimiter" not in query
    with pytest.raises(TargetError, match="not an S3 listing"):
        target.sizes(folder)


def test_html_for_a_later_page_does_not_end_a_listing(server):
    target = opened_target(server)
    server.is_intercepted = lambda query: query.get("start-after") == "main/backups/1"
    with pytest.raises(TargetError, match="not an S3 listing"):
        target.sizes("backups")


def test_root_listing_cannot_hide_the_configuration(server):
    """A backup would otherwise take the target for a new one, and replace its key."""
    opened_target(server)
    assert CONFIG in S3Target("s3://bucket/main").entries()
    server.html = "for listings"
    with pytest.raises(TargetError, match="not an S3 listing"):
        S3Target("s3://bucket/main").entries()


def test_html_for_a_later_page_hides_no_reader(server):
    """A prune would otherwise delete a backup that is being restored."""
    target = opened_target(server)
    before = set(server.objects)
    assert set(target.markers("readers")) == set("012")
    server.is_intercepted = lambda query: query.get("start-after") == "main/readers/0"
    with pytest.raises(TargetError, match="not an S3 listing"):
        target.markers("readers")
    assert set(server.objects) == before
