"""Verification of AWS Signature Version 4.

    request -> canonical text -> its hash, time and scope -> HMAC with the key for the day, region and service

The signature is in `Authorization`, or in the query string of a presigned URL. Any region is accepted. All
`x-amz-*` headers must be signed; otherwise the holder of a presigned upload URL could copy another object to
its key.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import time
from calendar import timegm
from collections.abc import Mapping, Sequence
from email.utils import parsedate_to_datetime
from functools import lru_cache
from urllib.parse import quote, unquote_to_bytes

import msgspec

from raftos.api.http.connection import Request
from raftos.gateways.s3.errors import S3Error

ALGORITHM = "AWS4-HMAC-SHA256"
UNSIGNED = "UNSIGNED-PAYLOAD"
SKEW_S = 15 * 60
MAX_PRESIGNED_S = 7 * 24 * 3600
"""Maximum lifetime of a presigned URL."""

_HEADER = re.compile(
    r"AWS4-HMAC-SHA256\s+Credential=([^,\s]+)\s*,\s*SignedHeaders=([^,\s]+)\s*,\s*Signature=([0-9a-f]{64})\s*"
)
_SPACES = re.compile("[ \t]+")
_TIMESTAMP_FORMAT = "%Y%m%dT%H%M%SZ"
_MAY_BE_UNSIGNED = {"x-amz-content-sha256"}
"""Headers that may be unsigned. Some clients add the payload hash to presigned URLs, to no effect."""


class Claim(msgspec.Struct, frozen=True):
    """A request's signature and its parameters, not yet verified."""

    access_key: str
    scope: str
    """The credential scope: day, region and service."""
    signed: tuple[str, ...]
    """The names of the signed headers."""
    signature: str
    moment: str
    payload: str
    """The SHA-256 of the body, or a payload type such as `UNSIGNED-PAYLOAD`."""
    lasts_s: int | None = None
    """The lifetime of a presigned URL; None for a signature in a header."""


def is_signed(request: Request) -> bool:
    """Whether the request has an AWS signature, which marks it as an S3 request."""
    return (
        request.headers.get(b"authorization", b"").startswith((b"AWS4-", b"AWS "))
        or "X-Amz-Signature=" in request.query
        or "AWSAccessKeyId=" in request.query
    )


def pairs_in(query: str) -> list[tuple[str, str]]:
    """Parse a query string into (name, value) pairs, in order. Raises S3Error."""
    pairs = []
    for part in query.split("&") if query else ():
        name, _, value = part.partition("=")
        pairs.append((decoded(name.replace("+", " ")), decoded(value.replace("+", " "))))
    return pairs


def decoded(text: str) -> str:
    """Decode percent-encoded UTF-8. Raises S3Error."""
    try:
        return unquote_to_bytes(text.encode("latin-1")).decode()
    except UnicodeDecodeError:
        raise S3Error("InvalidURI", "the URL is not percent-encoded UTF-8") from None


def headers_in(parameters: Mapping[str, str]) -> dict[bytes, bytes]:
    """Return the `x-amz-*` headers that a presigned URL carries as query parameters.

    Checksums are dropped: they were computed at signing time, over an empty body.
    """
    return {
        name.encode(): value.encode()
        for name, value in parameters.items()
        if name.startswith("x-amz-") and not name.startswith(("x-amz-checksum-", "x-amz-sdk-"))
    }


def read(request: Request, parameters: dict[str, str]) -> Claim:
    """Parse a request's signature. Raises S3Error if it is malformed or not version 4."""
    header = request.header(b"authorization")
    if header is None:
        return _read_presigned(parameters)
    found = _HEADER.fullmatch(header)
    if found is None:
        raise S3Error(
            "AuthorizationHeaderMalformed", f"sign with {ALGORITHM}; other signatures are not supported"
        )
    access_key, scope = split_credential(found[1])
    payload = request.header(b"x-amz-content-sha256")
    if payload is None:
        raise S3Error(
            "InvalidRequest", "x-amz-content-sha256 is missing: the hash of the body, or a payload type"
        )
    signed = tuple(found[2].lower().split(";"))
    return Claim(
        access_key=access_key,
        scope=scope,
        signed=signed,
        signature=found[3],
        moment=_timestamp(request),
        payload=payload,
    )


def _read_presigned(parameters: dict[str, str]) -> Claim:
    try:
        access_key, scope = split_credential(parameters["X-Amz-Credential"])
        if parameters["X-Amz-Algorithm"] != ALGORITHM:
            raise S3Error("AuthorizationQueryParametersError", f"sign with {ALGORITHM}")
        return Claim(
            access_key=access_key,
            scope=scope,
            signed=tuple(parameters["X-Amz-SignedHeaders"].lower().split(";")),
            signature=parameters["X-Amz-Signature"],
            moment=parameters["X-Amz-Date"],
            payload=parameters.get("X-Amz-Content-Sha256", UNSIGNED),
            lasts_s=int(parameters["X-Amz-Expires"]),
        )
    except (KeyError, ValueError):
        raise S3Error(
            "AuthorizationQueryParametersError",
            "the presigned URL is missing a signature parameter; create it again",
        ) from None


def split_credential(credential: str) -> tuple[str, str]:
    """Return the access key and the scope. Raises S3Error."""
    access_key, _, scope = credential.partition("/")
    day, _, rest = scope.partition("/")
    if not rest.endswith("/s3/aws4_request") or len(day) != len("20270101"):
        raise S3Error(
            "AuthorizationHeaderMalformed", "the credential must have the form KEY/DAY/REGION/s3/aws4_request"
        )
    return access_key, scope


def _timestamp(request: Request) -> str:
    moment = request.header(b"x-amz-date")
    if moment is not None:
        return moment
    try:
        return parsedate_to_datetime(request.header(b"date") or "").strftime(_TIMESTAMP_FORMAT)
    except ValueError:
        raise S3Error("AccessDenied", "x-amz-date is missing: the time of the signature", 403) from None


@lru_cache(maxsize=64)
def _parse_timestamp(moment: str) -> int:
    return timegm(time.strptime(moment, _TIMESTAMP_FORMAT))


def check_time(claim: Claim, now_s: float) -> None:
    """Raise S3Error if the signature has expired, or its time is malformed or too far from `now_s`."""
    try:
        signed_s = _parse_timestamp(claim.moment)
    except ValueError:
        raise S3Error(
            "AccessDenied", "the time of the signature must have the form 20270131T235959Z", 403
        ) from None
    if not claim.scope.startswith(claim.moment[:8]):
        raise S3Error("SignatureDoesNotMatch", "the credential's date does not match the request's date", 403)
    if claim.lasts_s is None:
        if abs(now_s - signed_s) > SKEW_S:
            raise S3Error(
                "RequestTimeTooSkewed",
                "the request was signed more than 15 minutes from now; synchronize the client and server "
                "clocks",
                403,
            )
    elif not 0 < claim.lasts_s <= MAX_PRESIGNED_S:
        raise S3Error("AccessDenied", "a presigned URL must expire in 1 second to 7 days", 403)
    elif not signed_s - SKEW_S <= now_s <= signed_s + claim.lasts_s:
        raise S3Error("AccessDenied", "the presigned URL has expired; request a new one", 403)


@lru_cache(maxsize=4096)
def key_of(secret: str, scope: str) -> bytes:
    """Derive the signing key for a scope: a day, a region and a service."""
    key = f"AWS4{secret}".encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    return key


def check(request: Request, pairs: Sequence[tuple[str, str]], claim: Claim, secrets: Sequence[str]) -> bytes:
    """Verify the signature against each of `secrets`, and return the matching signing key. Raises S3Error."""
    unsigned = [
        name
        for name in (header.decode("latin-1") for header in request.headers)
        if name.startswith("x-amz-") and name not in claim.signed and name not in _MAY_BE_UNSIGNED
    ]
    if unsigned or "host" not in claim.signed:
        raise S3Error("AccessDenied", f"{', '.join(unsigned) or 'host'} has to be signed too", 403)
    normalized = quote(unquote_to_bytes(request.path.encode("latin-1")), safe="/-_.~")
    # rclone signs the path as it sends it, which can leave `+` unescaped. Both forms name the same object.
    for path in dict.fromkeys((normalized, request.path)):
        digest = _sha256(canonical(request, path, pairs, claim))
        text = f"{ALGORITHM}\n{claim.moment}\n{claim.scope}\n{digest}"
        for secret in secrets:
            key = key_of(secret, claim.scope)
            if hmac.compare_digest(signature(key, text).encode(), claim.signature.encode()):
                return key
    raise S3Error("SignatureDoesNotMatch", "the signature does not match this request and key", 403)


def signature(key: bytes, text: str) -> str:
    return hmac.digest(key, text.encode(), "sha256").hex()


def canonical(request: Request, path: str, pairs: Sequence[tuple[str, str]], claim: Claim) -> str:
    """Build the SigV4 canonical request, which normalizes whitespace and parameter order."""
    query = sorted(
        (quote(name, safe="-_.~"), quote(value, safe="-_.~"))
        for name, value in pairs
        if name != "X-Amz-Signature"
    )
    headers = [
        f"{name}:{_SPACES.sub(' ', request.header(name.encode()) or '').strip()}\n" for name in claim.signed
    ]
    return "\n".join(
        (
            request.method,
            path,
            "&".join(f"{name}={value}" for name, value in query),
            "".join(headers),
            ";".join(claim.signed),
            claim.payload,
        )
    )


def _sha256(text: str) -> str:
    # Header values were decoded as Latin-1; hash the original bytes.
    return hashlib.sha256(text.encode("latin-1", "replace")).hexdigest()
