"""A small blocking HTTP client with the task's credential. It fails over, so requests must be idempotent.

With TLS, the token is sent only to a member whose CA has the fingerprint in the token.
"""

from __future__ import annotations

import base64
import hashlib
import json
import os
import re
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from io import BytesIO
from pathlib import Path
from typing import IO, Any
from urllib.parse import quote, urlencode

from raftos.launcher.layout import ACCESS_VARIABLE, LEASE_VARIABLE, TOKEN_VARIABLE, renewed_token_file

RETRY_S = 60.0
"""How much longer than the task's lease a request is retried, so that an outage never fails a task."""
CONNECT_S = 3.0
SILENCE_S = 30.0
PAUSE_S = 0.1
BLOCK_BYTES = 1 << 20
NO_ROOM = "limit_reached"
"""The error code of a full quota."""
_CONTENT = "/v1/files/content"
_CHANGED = "it changed during the upload; stop all processes that write outputs before the job exits"
_CERTIFICATE = "(?s)-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----"
_IGNORE_DATES = 0x200000
"""X509_V_FLAG_NO_CHECK_TIME, as in `raftos.security.tls`."""

Producer = Callable[[], Iterator[bytes]]


class JobError(Exception):
    """A failure to show to the user; `code` is the API's error code, `uv_failed` or empty."""

    def __init__(self, message: str, code: str = "") -> None:
        super().__init__(message)
        self.code = code


class UnreachableError(JobError):
    """No member accepted a request, so others would fail too."""


class Api(threading.local):
    """Each thread has its own connection. All methods raise JobError."""

    def __init__(self, token: str | None = None) -> None:
        self._token = token or os.environ.get(ACCESS_VARIABLE, "")
        self._token_file = Path(renewed_token_file(TOKEN_VARIABLE if token else ACCESS_VARIABLE))
        if not self._token:
            raise JobError("the task has no credential; submit it with --access user")
        self._endpoints = os.environ["RAFTOS_ENDPOINTS"].split(",")
        self._retry_s = RETRY_S + float(os.environ.get(LEASE_VARIABLE, "0"))
        self._connection: HTTPConnection | None = None

    def query(self, name: str, /, **fields: object) -> Any:
        return self._request("GET", f"/v1/{name}?{urlencode(fields)}", json.load)

    def find(self, name: str, /, **fields: object) -> Any:
        """Like `query`, but returns None for `not_found`."""
        try:
            return self.query(name, **fields)
        except JobError as error:
            if error.code != "not_found":
                raise
            return None

    def command(self, name: str, /, **fields: object) -> Any:
        body = json.dumps(fields).encode()
        headers = {"Content-Length": str(len(body)), "Content-Type": "application/json"}
        return self._request("POST", f"/v1/{name}", json.load, BytesIO(body), headers)

    def upload(self, path: str, file: IO[bytes], *, is_executable: bool = False) -> int:
        """Store a file, and return its version. It is read twice, and rejected if the readings differ."""
        size_bytes = file.seek(0, os.SEEK_END)
        digest = _sha256(file, size_bytes)
        headers = {
            "Content-Length": str(size_bytes),
            "Content-Digest": f"sha-256=:{base64.b64encode(digest).decode()}:",
        }
        if is_executable:
            headers["Raftos-Attributes"] = "mode=755"
        try:
            written = self._request("PUT", _CONTENT + quote(os.fsencode(path)), json.load, file, headers)
        except JobError as error:
            if _sha256(file, size_bytes) != digest:
                raise JobError(_CHANGED) from error
            raise
        return int(written["version"])

    def upload_stream(self, path: str, produce: Producer) -> None:
        """Store contents of unknown size. A retry produces them again."""
        digests = []

        def blocks() -> Iterator[bytes]:
            digest = hashlib.sha256()
            digests.append(digest)
            for block in produce():
                digest.update(block)
                yield block

        written = self._request("PUT", _CONTENT + quote(os.fsencode(path)), json.load, blocks)
        if written["sha256"] != digests[-1].hexdigest():
            raise JobError(f"{path} was damaged during the upload")

    def download(self, path: str, file: IO[bytes], **parameters: object) -> str:
        """Write a stored file to `file`, and return its SHA-256."""

        def receive(response: HTTPResponse) -> str:
            digest = hashlib.sha256()
            file.seek(0)
            file.truncate()
            while block := response.read(BLOCK_BYTES):
                digest.update(block)
                try:
                    file.write(block)
                except OSError as error:  # Not a reason to try another member.
                    raise JobError(f"cannot save {path} on this node: {error.strerror}") from error
            if response.length:
                raise ConnectionError("the download was interrupted")
            return digest.hexdigest()

        query = f"?{urlencode(parameters)}" if parameters else ""
        return str(self._request("GET", _CONTENT + quote(path) + query, receive))

    def download_if_any(self, path: str, file: IO[bytes]) -> str | None:
        """Like `download`, but returns None if the file does not exist."""
        try:
            return self.download(path, file)
        except JobError as error:
            if error.code != "not_found":
                raise
            return None

    def _request(
        self,
        method: str,
        target: str,
        read: Callable[[HTTPResponse], Any],
        body: IO[bytes] | Producer | None = None,
        headers: dict[str, str] | None = None,
    ) -> Any:
        failed_s = None
        waited_s = 0.0
        while True:
            try:
                response = self._send(method, target, body, headers or {})
                if response.status == 200:
                    return read(response)
                error = json.load(response)["error"]
                # A member that lags behind may not know yet that this attempt has started.
                if not error.get("retryable") and response.status not in {401, 503, 504}:
                    raise JobError(error["message"], error["code"])
                cause = error["message"]
            except (OSError, HTTPException, ValueError) as failure:
                cause = str(failure)
            # One try counts for at most its timeout, because the task may have been paused for hours.
            now_s = time.monotonic()
            failed_s, waited_s = now_s, waited_s + min(now_s - (failed_s or now_s), SILENCE_S)
            if waited_s > self._retry_s:
                raise UnreachableError(f"{method} {target} failed for {self._retry_s:g} s: {cause}")
            if self._connection:
                self._connection.close()
            self._connection = None
            self._endpoints.append(self._endpoints.pop(0))
            time.sleep(PAUSE_S)

    def _send(
        self, method: str, target: str, body: IO[bytes] | Producer | None, headers: dict[str, str]
    ) -> HTTPResponse:
        with suppress(OSError):  # It exists only after a rotation of the cluster secret.
            self._token = self._token_file.read_text("ascii")
        if self._connection is None or self._connection.sock is None:
            self._connection = self._connect()
        blocks = (
            None
            if body is None
            else body()
            if callable(body)
            else _blocks(body, int(headers["Content-Length"]))
        )
        try:
            self._connection.request(
                method, target, blocks, {"Authorization": f"Bearer {self._token}", **headers}
            )
        except JobError:
            self._connection.close()
            raise
        except ConnectionError:  # A member rejects an upload without reading it; its response says why.
            if method != "PUT":
                raise
        return self._connection.getresponse()

    def _connect(self) -> HTTPConnection:
        scheme, _, address = self._endpoints[0].partition("://")
        connection = (
            HTTPSConnection(address, timeout=CONNECT_S, context=self._trust(address), blocksize=BLOCK_BYTES)
            if scheme == "https"
            else HTTPConnection(address, timeout=CONNECT_S, blocksize=BLOCK_BYTES)
        )
        if scheme != "https":  # A frozen member accepts connections. With TLS, the handshake detects it.
            with ExitStack() as on_failure:
                on_failure.callback(connection.close)
                connection.request("GET", "/livez")
                self._read_probe(connection)
                on_failure.pop_all()
        if connection.sock is None:
            connection.connect()
        connection.sock.settimeout(SILENCE_S)
        return connection

    def _read_probe(self, connection: HTTPConnection) -> bytes:
        """Return a probe's response. A member without a quorum is skipped, or it would hold the request."""
        with connection.getresponse() as response:
            if response.getheader("Raftos-Quorum") == "lost" and len(self._endpoints) > 1:
                raise ConnectionError(f"{self._endpoints[0]} has no quorum")
            return response.read(1 << 16)

    def _trust(self, address: str) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        with closing(HTTPSConnection(address, timeout=CONNECT_S, context=context)) as unverified:
            unverified.request("GET", "/authority.pem")
            offered = self._read_probe(unverified).decode("latin-1")
        for certificate in re.findall(_CERTIFICATE, offered):
            fingerprint = hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificate)).digest()[:16]
            if base64.b32encode(fingerprint).decode().rstrip("=").lower() == self._token.split("_")[1]:
                context.load_verify_locations(cadata=certificate)
                context.verify_mode = ssl.CERT_REQUIRED
                context.verify_flags |= _IGNORE_DATES
                return context
        raise ConnectionError(f"{address} does not belong to this cluster")


def _blocks(file: IO[bytes], size_bytes: int) -> Iterator[bytes]:
    """Exactly the first `size_bytes` of a file, even if it grows meanwhile."""
    file.seek(0)
    while size_bytes:
        if not (block := file.read(min(size_bytes, BLOCK_BYTES))):
            raise JobError(_CHANGED)
        size_bytes -= len(block)
        yield block


def _sha256(file: IO[bytes], size_bytes: int) -> bytes:
    digest = hashlib.sha256()
    for block in _blocks(file, size_bytes):
        digest.update(block)
    return digest.digest()
