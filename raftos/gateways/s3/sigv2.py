"""Verification of URLs that are presigned with AWS Signature Version 2, as boto3 does by default.

The signature covers the method, the path, the expiry, `Content-MD5`, `Content-Type`, every `x-amz-*` header
and the parameters that select an operation. As in Amazon S3, it does not cover a listing's parameters.
"""

from __future__ import annotations

import hmac
import re
from base64 import b64encode
from collections.abc import Collection, Mapping, Sequence

from raftos.api.http.connection import Request
from raftos.gateways.s3.errors import S3Error

ACCESS_KEY = "AWSAccessKeyId"
_STANDARD = ("content-md5", "content-type")


def is_signed(text: bytes, signature: str, secrets: Sequence[str]) -> bool:
    """Whether one of the secrets gives this signature."""
    expected = (b64encode(hmac.digest(secret.encode(), text, "sha1")) for secret in secrets)
    return any(hmac.compare_digest(each, signature.encode()) for each in expected)


def check(
    request: Request,
    parameters: Mapping[str, str],
    subresources: Collection[str],
    secrets: Sequence[str],
    now_s: float,
) -> None:
    """Verify the URL, and add the headers that it carries to the request. Raises S3Error."""
    expires = parameters.get("Expires", "")
    if not re.fullmatch("[0-9]{1,18}", expires) or "Signature" not in parameters:
        raise S3Error("AccessDenied", "the URL needs Signature, and Expires in seconds since 1970", 403)
    carried = {name: value for name, value in parameters.items() if name.startswith(("x-amz-", *_STANDARD))}
    selectors = {
        name: value
        for name, value in parameters.items()
        if name in subresources or name in {"partNumber", "versionId"}
    }
    # A separator inside a value would let two different requests have the same signed text.
    names = "".join(carried)
    if ":" in names or "\n" in names + "".join(carried.values()) or "&" in "".join(selectors.values()):
        raise S3Error("InvalidArgument", "a parameter of the URL contains a line break, or an encoded : or &")
    selectors |= {name: value for name, value in parameters.items() if name.startswith("response-")}
    request.headers = {name.encode(): value.encode() for name, value in carried.items()} | request.headers
    query = "&".join(f"{name}={value}" if value else name for name, value in sorted(selectors.items()))
    lines = [
        request.method.encode(),
        *(request.headers.get(name.encode(), b"").strip() for name in _STANDARD),
        expires.encode(),
        *(b"%b:%b" % (n, v.strip()) for n, v in sorted(request.headers.items()) if n.startswith(b"x-amz-")),
    ]
    # Clients sign a bucket's path with or without a final slash.
    paths = [request.path, f"{request.path}/"] if request.path.count("/") == 1 else [request.path]
    resources = (path.encode("latin-1") + (f"?{query}" if query else "").encode() for path in paths)
    if not any(is_signed(b"\n".join((*lines, each)), parameters["Signature"], secrets) for each in resources):
        raise S3Error(
            "SignatureDoesNotMatch",
            "the signature does not match this request and key; Content-Type must be sent as it was signed",
            403,
        )
    if now_s > int(expires):
        raise S3Error("AccessDenied", "the presigned URL has expired; request a new one", 403)
