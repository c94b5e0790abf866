"""What the S3 target sends, against a mock on loopback."""

import base64
import hashlib
import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from raftos.backup.s3_target import S3Target, require_credentials
from raftos.errors import InvalidInput


class StrictBucket(BaseHTTPRequestHandler):
    """Requires a checksum, as Object Lock does, and has no `DeleteObjects`."""

    def do_PUT(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.headers["x-amz-checksum-sha256"] != base64.b64encode(hashlib.sha256(body).digest()).decode():
            return self.answer(400)
        self.server.objects[self.path] = body
        return self.answer(200)

    def do_DELETE(self):
        del self.server.objects[self.path]
        self.answer(204)

    def do_POST(self):
        self.answer(405)

    def answer(self, status):
        self.send_response(status)
        self.send_header("ETag", '"1"')
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture(autouse=True)
def no_aws_variables(monkeypatch):
    for name in [each for each in os.environ if each.startswith("AWS_")]:
        monkeypatch.delenv(name)


def test_writes_have_a_checksum_and_deletes_are_single(monkeypatch):
    with HTTPServer(("127.0.0.1", 0), StrictBucket) as server:
        server.objects = {}
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        try:
            target = S3Target("s3://bucket/main")
            target.write("a", b"content")
            assert server.objects == {"/bucket/main/a": b"content"}
            target.delete("a")
            assert not server.objects
        finally:
            server.shutdown()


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
