"""Signature Version 4, checked against botocore's signer and the example in AWS's documentation."""

from __future__ import annotations

import asyncio
import time
from typing import Any
from urllib.parse import urlsplit

import pytest
from botocore.auth import S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from raftos.api.http.connection import Request
from raftos.gateways.s3 import sigv4
from raftos.gateways.s3.bodies import Chunks
from raftos.gateways.s3.errors import S3Error

KEYS = Credentials("RAFTOSA", "secret")
EXAMPLE_SECRET = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"


def signed(signer: Any, path: str, headers: dict[str, str] | None = None) -> Request:
    """Sign a GET with botocore, and return the request as a member would receive it."""
    made = AWSRequest(
        "GET", f"http://127.0.0.1:4001{path}", headers={"Host": "127.0.0.1:4001", **(headers or {})}
    )
    signer.add_auth(made)
    url = urlsplit(made.url)
    lines = {name.lower().encode(): str(value).encode() for name, value in made.headers.items()}
    return Request("GET", url.path, url.query, lines)


def verify(request: Request, secret: str = KEYS.secret_key) -> sigv4.Claim:
    pairs = sigv4.pairs_in(request.query)
    claim = sigv4.read(request, dict(pairs))
    sigv4.check(request, pairs, claim, ["another", secret])
    return claim


@pytest.mark.parametrize(
    "path", ["/", "/b/a%20b%2Bc%C3%BC~", "/b?prefix=a%2Fb&list-type=2&x", "/b/k?uploads"]
)
def test_botocore_signature_is_accepted_and_tampering_rejected(path: str) -> None:
    for signer in (
        S3SigV4Auth(KEYS, "s3", "eu-north-1"),
        S3SigV4QueryAuth(KEYS, "s3", "eu-north-1", expires=60),
    ):
        request = signed(signer, path, {"x-amz-meta-a": "1   2"})
        claim = verify(request)
        assert claim.access_key == "RAFTOSA"
        sigv4.check_time(claim, time.time())
        for change in ({"method": "PUT"}, {"path": "/c"}, {"query": request.query + "&y=1"}):
            other = Request(request.method, request.path, request.query, request.headers)
            for name, value in change.items():
                setattr(other, name, value)
            with pytest.raises(S3Error, match="does not match this request"):
                verify(other)
        with pytest.raises(S3Error):
            verify(request, "wrong")
        request.headers[b"x-amz-copy-source"] = b"/other/secret"
        with pytest.raises(S3Error, match="has to be signed"):
            verify(request)


def test_signature_expires() -> None:
    """A header signature is valid within 15 minutes, and a presigned URL for its stated lifetime."""
    claim = verify(signed(S3SigV4Auth(KEYS, "s3", "x"), "/"))
    address = verify(signed(S3SigV4QueryAuth(KEYS, "s3", "x", expires=60), "/"))
    now = time.time()
    for each, late_s in ((claim, 16 * 60), (claim, -16 * 60), (address, 70)):
        with pytest.raises(S3Error) as refused:
            sigv4.check_time(each, now + late_s)
        assert refused.value.status == 403


def body_of(*chunks: tuple[bytes, str]) -> bytes:
    return b"".join(
        b"%x;chunk-signature=%b\r\n%b\r\n" % (len(data), name.encode(), data) for data, name in chunks
    )


def read(body: bytes, size: int) -> bytes:
    """Decode a chunked body signed as in AWS's example, using buffers of `size` bytes."""
    scope, moment = "20130524/us-east-1/s3/aws4_request", "20130524T000000Z"
    seed = "4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9"
    claim = sigv4.Claim("", scope, (), seed, moment, f"STREAMING-{sigv4.ALGORITHM}-PAYLOAD")
    rest = memoryview(body)

    async def fill(buffer: memoryview) -> int:
        nonlocal rest
        got = min(len(buffer), len(rest))
        buffer[:got], rest = rest[:got], rest[got:]
        return got

    async def read_all() -> bytes:
        chunks = Chunks(fill, claim, sigv4.key_of(EXAMPLE_SECRET, scope), asyncio.to_thread)
        found, buffer = b"", memoryview(bytearray(size))
        while got := await chunks.fill(buffer):
            found += buffer[:got]
            if got < size:
                break
        return found

    return asyncio.run(read_all())


def test_signed_chunks_are_decoded_and_verified() -> None:
    names = (
        "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648",
        "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497",
        "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9",
    )
    body = body_of((b"a" * 65536, names[0]), (b"a" * 1024, names[1]), (b"", names[2]))
    for size in (1000, 65536, 66560, 100_000):
        assert read(body, size) == b"a" * 66560
    with pytest.raises(S3Error, match="wrong signature"):
        read(body.replace(b"aaa", b"aba", 1), 100_000)
    with pytest.raises(S3Error, match="is incomplete"):
        read(body[:-200], 100_000)


@pytest.mark.timeout(10)
@pytest.mark.parametrize("size", ["-1", "+1", "0x1", "1_0", ""])
def test_chunk_size_must_be_hex_digits(size: str) -> None:
    """A negative size would make the member loop forever."""
    with pytest.raises(S3Error, match="chunked encoding"):
        read(f"5;chunk-signature=0\r\nhello\r\n{size};chunk-signature=0\r\nhello\r\n".encode(), 100)
