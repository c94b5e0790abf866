r"""Decodes the body of an S3 upload, and verifies it against the client's hashes and signatures.

| `x-amz-content-sha256`                       | the body is                                     |
|----------------------------------------------|-------------------------------------------------|
| 64 hex digits                                | plain, with this SHA-256                        |
| `UNSIGNED-PAYLOAD`                           | plain                                           |
| `STREAMING-UNSIGNED-PAYLOAD-TRAILER`         | chunked, with a trailing checksum               |
| `STREAMING-AWS4-HMAC-SHA256-PAYLOAD`         | chunked, with a chain of chunk signatures       |
| `STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER` | chunked, with signatures and a trailer          |

    SIZE;chunk-signature=...\r\n BYTES \r\n ... 0;chunk-signature=...\r\n name:value\r\n \r\n

Hashes are computed on a thread. An upload is committed only after `check` has verified all of them.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable

from raftos.api.http.connection import Request
from raftos.files.spool import Fill
from raftos.files.upload import Stored
from raftos.gateways.s3 import checksums
from raftos.gateways.s3.errors import S3Error
from raftos.gateways.s3.sigv4 import ALGORITHM, UNSIGNED, Claim, signature

Run = Callable[..., Awaitable[object]]
"""Runs a function on a thread."""

STREAMING = "STREAMING-"
KINDS = {
    f"{STREAMING}{UNSIGNED}-TRAILER",
    f"{STREAMING}{ALGORITHM}-PAYLOAD",
    f"{STREAMING}{ALGORITHM}-PAYLOAD-TRAILER",
}
MAX_LINE_BYTES = 4096
MAX_TRAILERS = 16
BLOCK_BYTES = 64 * 1024
_EMPTY = hashlib.sha256().hexdigest()
_SHA256 = re.compile("[0-9a-f]{64}")
_SIZE = re.compile("[0-9a-fA-F]{1,16}")
_INCOMPLETE = "the request body is incomplete; retry the upload"


class Body:
    """Reads and verifies the body of one upload.

    `key` is the request's signing key. `algorithm` names the checksum to compute, and the client may send no
    other.
    """

    def __init__(self, request: Request, claim: Claim, key: bytes, run: Run, algorithm: str = "") -> None:
        assert request.intake is not None
        self._headers = {
            name.decode("latin-1"): value.decode("latin-1") for name, value in request.headers.items()
        }
        self._payload = claim.payload
        self._chunks: Chunks | None = None
        self.size_bytes = request.intake.size_bytes
        self._fill: Fill = request.intake.fill
        if claim.payload.startswith(STREAMING):
            if claim.payload not in KINDS:
                raise S3Error("NotImplemented", f"the payload type {claim.payload} is not supported", 501)
            declared = self._headers.get("x-amz-decoded-content-length", "")
            if not declared.isdecimal():
                raise S3Error("MissingContentLength", "x-amz-decoded-content-length is missing", 411)
            self.size_bytes = int(declared)
            self._chunks = Chunks(request.intake.fill, claim, key, run)
            self._fill = self._chunks.fill
        elif claim.payload != UNSIGNED and not _SHA256.fullmatch(claim.payload):
            raise S3Error(
                "InvalidArgument", "x-amz-content-sha256 must be the SHA-256 of the body, or a payload type"
            )
        self._md5 = hashlib.md5(usedforsecurity=False)
        trailer = self._headers.get("x-amz-trailer", "").strip().lower().removeprefix(checksums.PREFIX)
        expected = checksums.declared_checksum(self._headers)
        self._name = (
            expected.algorithm if expected else trailer if trailer in checksums.NAMES else algorithm.lower()
        )
        if algorithm and self._name != algorithm.lower():
            raise S3Error(
                "InvalidRequest", f"the upload has the checksum {algorithm}, not {self._name.upper()}"
            )
        self._checksum = checksums.begin(self._name) if self._name else None

    async def fill(self, buffer: memoryview) -> int:
        """Read the decoded body into `buffer`. Raises S3Error if it is truncated or wrongly signed."""
        try:
            return await self._fill(buffer)
        except ConnectionResetError as error:
            raise S3Error("IncompleteBody", _INCOMPLETE) from error

    def update_hashes(self, content: memoryview) -> None:
        self._md5.update(content)
        if self._checksum is not None:
            self._checksum.update(content)

    @property
    def needs_sha256(self) -> bool:
        """Whether the client signed the body's SHA-256, so that `check` needs it."""
        return _SHA256.fullmatch(self._payload) is not None

    def check(self, stored: Stored) -> None:
        """Raise S3Error if the stored body does not match the declared size, hashes or checksum."""
        if self.size_bytes not in {None, stored.size_bytes}:
            raise S3Error("IncompleteBody", f"received {stored.size_bytes} bytes, expected {self.size_bytes}")
        if self.needs_sha256 and self._payload != stored.sha256:
            raise S3Error("XAmzContentSHA256Mismatch", "the body does not match the signed SHA-256")
        if (declared := self._headers.get("content-md5")) is not None and _decode_md5(
            declared
        ) != self._md5.digest():
            raise S3Error("BadDigest", "the body does not match Content-MD5")
        trailers = self._chunks.trailers if self._chunks else {}
        if self._headers.get("x-amz-trailer", "").strip().lower() not in {"", *trailers}:
            raise S3Error("MalformedTrailerError", "the trailing checksum is missing")
        expected = checksums.declared_checksum({**self._headers, **trailers})
        if expected and self.checksum.get(checksums.PREFIX + expected.algorithm) != expected.value:
            raise S3Error("BadDigest", f"the body does not match the declared {expected.algorithm}")

    @property
    def etag(self) -> str:
        return self._md5.hexdigest()

    @property
    def checksum(self) -> dict[str, str]:
        """The body's checksum as S3 headers; empty if none was computed."""
        return checksums.as_headers(self._name, self._checksum.digest()) if self._checksum else {}


def require_length(request: Request) -> None:
    """Raise S3Error for an upload that declares no body, which would store an empty object or part."""
    if not request.declares_body:
        raise S3Error("MissingContentLength", "the upload needs Content-Length; 0 stores no bytes", 411)


def check_digests(request: Request) -> None:
    """Raise S3Error if a buffered body does not match its `Content-MD5` or its checksum header."""
    headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in request.headers.items()}
    md5 = hashlib.md5(request.body, usedforsecurity=False).digest()
    if "content-md5" in headers and _decode_md5(headers["content-md5"]) != md5:
        raise S3Error("BadDigest", "the body does not match Content-MD5")
    if declared := checksums.declared_checksum(headers):
        digest = checksums.begin(declared.algorithm)
        digest.update(memoryview(request.body))
        if b64encode(digest.digest()).decode() != declared.value:
            raise S3Error("BadDigest", f"the body does not match the declared {declared.algorithm}")


def _decode_md5(text: str) -> bytes:
    try:
        digest = b64decode(text, validate=True)
    except ValueError:
        digest = b""
    if len(digest) != hashlib.md5(usedforsecurity=False).digest_size:
        raise S3Error("InvalidDigest", "Content-MD5 must be the base64 of 16 bytes")
    return digest


class Chunks:
    """Decodes an `aws-chunked` body directly into the caller's buffer, and verifies its signatures."""

    def __init__(self, fill: Fill, claim: Claim, key: bytes, run: Run) -> None:
        self._source = fill
        self._block = memoryview(bytearray(BLOCK_BYTES))
        self._rest = self._block[:0]
        """Bytes read from the connection but not yet consumed."""
        self._claim = claim
        self._key = key
        self._run = run
        self._is_signed = ALGORITHM in claim.payload
        self._previous = claim.signature
        self._hash = hashlib.sha256()
        self._left_bytes = 0
        self._signature = ""
        self._ended = False
        self.trailers: dict[str, str] = {}

    async def fill(self, buffer: memoryview) -> int:
        """Read until the buffer is full or the last chunk was read. Raises S3Error."""
        filled = 0
        pieces: list[memoryview | str] = []
        while filled < len(buffer) and not self._ended:
            if self._left_bytes:
                count = await self._read_into(buffer[filled : filled + self._left_bytes])
                pieces.append(buffer[filled : filled + count])
                filled += count
                self._left_bytes -= count
                if not self._left_bytes:
                    pieces.append(self._signature)
                    await self._read_line()
            else:
                await self._begin_chunk(pieces)
        if self._is_signed and pieces:
            await self._run(self._verify, pieces)
        if self._ended:
            await self._read_trailers()
        return filled

    async def _begin_chunk(self, pieces: list[memoryview | str]) -> None:
        size, _, self._signature = (await self._read_line()).partition(";chunk-signature=")
        # `int` alone would accept a negative size, which would never be consumed.
        if not _SIZE.fullmatch(size):
            raise S3Error("InvalidRequest", "the chunked encoding of the body is invalid")
        self._left_bytes = int(size, 16)
        if not self._left_bytes:
            self._ended = True
            pieces.append(self._signature)

    def _verify(self, pieces: list[memoryview | str]) -> None:
        for piece in pieces:
            if isinstance(piece, str):
                self._check_signature("PAYLOAD", f"{_EMPTY}\n{self._hash.hexdigest()}", piece)
                self._hash = hashlib.sha256()
            else:
                self._hash.update(piece)

    def _check_signature(self, kind: str, text: str, declared: str) -> None:
        claim = self._claim
        whole = "\n".join((f"{ALGORITHM}-{kind}", claim.moment, claim.scope, self._previous, text))
        self._previous = signature(self._key, whole)
        if not hmac.compare_digest(self._previous.encode(), declared.encode()):
            raise S3Error("SignatureDoesNotMatch", "a chunk of the body has a wrong signature", 403)

    async def _read_trailers(self) -> None:
        while line := await self._read_line(may_end=True):
            name, _, value = line.partition(":")
            self.trailers[name.strip().lower()] = value.strip()
            if len(self.trailers) > MAX_TRAILERS:
                raise S3Error("InvalidRequest", "there are too many trailers")
        declared = self.trailers.pop("x-amz-trailer-signature", None)
        if self._is_signed and self.trailers:
            text = "".join(f"{name}:{value}\n" for name, value in self.trailers.items())
            self._check_signature(
                "TRAILER", hashlib.sha256(text.encode("latin-1")).hexdigest(), declared or ""
            )

    async def _read_into(self, target: memoryview) -> int:
        """Read at least one byte into `target`, and return the count. Raises S3Error if the body has
        ended.
        """
        if self._rest:
            count = min(len(self._rest), len(target))
            target[:count] = self._rest[:count]
            self._rest = self._rest[count:]
            return count
        if count := await self._source(target):
            return count
        raise S3Error("IncompleteBody", _INCOMPLETE)

    async def _read_line(self, *, may_end: bool = False) -> str:
        """Read one line, and return it without its line ending."""
        line = b""
        while len(line) < MAX_LINE_BYTES:
            if not self._rest:
                count = await self._source(self._block)
                if not count and may_end:
                    return line.decode("latin-1").strip()
                if not count:
                    raise S3Error("IncompleteBody", _INCOMPLETE)
                self._rest = self._block[:count]
            piece = bytes(self._rest[:MAX_LINE_BYTES])
            end = piece.find(b"\n") + 1
            line += piece[:end] if end else piece
            self._rest = self._rest[end or len(piece) :]
            if end:
                return line.decode("latin-1").strip()
        raise S3Error("InvalidRequest", "the chunked encoding of the body is invalid")
