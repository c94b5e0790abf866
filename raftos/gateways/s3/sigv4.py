"""Verification of AWS Signature Version 4.

    request -> canonical text -> its hash, time and scope -> HMAC by a key of that day, region and service

The signature stands in `Authorization`, or in the address of a presigned one. Any region will do. All headers
that are S3's own have to be signed: otherwise whoever holds an address to write one object could have another
one copied there.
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
LONGEST_S = 7 * 24 * 3600
"""How long a presigned address may be good."""

_HEADER = re.compile(
    r"AWS4-HMAC-SHA256\s+Credential=([^,\s]+)\s*,\s*SignedHeaders=([^,\s]+)\s*,\s*Signature=([0-9a-f]{64})\s*"
)
_SPACES = re.compile("[ \t]+")
_MOMENT = "%Y%m%dT%H%M%SZ"
_NOT_OURS = {"x-amz-content-sha256"}
"""Some clients add it to presigned addresses, where it changes nothing."""


class Claim(msgspec.Struct, frozen=True):
    """The signature of a request, and what it says of itself."""

    access_key: str
    scope: str
    """Day, region and service."""
    signed: tuple[str, ...]
    """The headers that are signed."""
    signature: str
    moment: str
    payload: str
    """The SHA-256 of the body, or how that is signed."""
    lasts_s: int | None = None
    """Of a presigned address."""


def is_signed(request: Request) -> bool:
    """Whether a request is S3's."""
    return (
        request.headers.get(b"authorization", b"").startswith(b"AWS4-")
        or "X-Amz-Signature=" in request.query
        or "AWSAccessKeyId=" in request.query
    )


def pairs_in(query: str) -> list[tuple[str, str]]:
    """The parameters of an address, in their order. Raises S3Error."""
    pairs = []
    for part in query.split("&") if query else ():
        name, _, value = part.partition("=")
        pairs.append((decoded(name.replace("+", " ")), decoded(value.replace("+", " "))))
    return pairs


def decoded(text: str) -> str:
    """Percent-encoded UTF-8. Raises S3Error."""
    try:
        return unquote_to_bytes(text.encode("latin-1")).decode()
    except UnicodeDecodeError:
        raise S3Error("InvalidURI", "the URL is not percent-encoded UTF-8") from None


def headers_in(parameters: Mapping[str, str]) -> dict[bytes, bytes]:
    """The headers that stand in an address, where some clients sign them.

    Checksums there are those of an empty body, as there was none yet.
    """
    return {
        name.encode(): value.encode()
        for name, value in parameters.items()
        if name.startswith("x-amz-") and not name.startswith(("x-amz-checksum-", "x-amz-sdk-"))
    }


def read(request: Request, parameters: dict[str, str]) -> Claim:
    """The claim of a request. Raises S3Error where it is none, or one of another kind."""
    header = request.header(b"authorization")
    if header is None:
        return _read_address(parameters)
    found = _HEADER.fullmatch(header)
    if found is None:
        raise S3Error(
            "AuthorizationHeaderMalformed", f"sign with {ALGORITHM}; other signatures are not supported"
        )
    access_key, scope = _scope(found[1])
    payload = request.header(b"x-amz-content-sha256")
    if payload is None:
        raise S3Error(
            "InvalidRequest", "x-amz-content-sha256 is missing: the hash of the body, or a payload type"
        )
    signed = tuple(found[2].lower().split(";"))
    return Claim(access_key, scope, signed, found[3], _moment(request), payload)


def _read_address(parameters: dict[str, str]) -> Claim:
    if "AWSAccessKeyId" in parameters:  # Some programs still make these unless told otherwise.
        raise S3Error(
            "InvalidRequest", "the URL uses signature version 2; create it with `signature_version=s3v4`"
        )
    try:
        access_key, scope = _scope(parameters["X-Amz-Credential"])
        if parameters["X-Amz-Algorithm"] != ALGORITHM:
            raise S3Error("AuthorizationQueryParametersError", f"sign with {ALGORITHM}")
        return Claim(
            access_key,
            scope,
            tuple(parameters["X-Amz-SignedHeaders"].lower().split(";")),
            parameters["X-Amz-Signature"],
            parameters["X-Amz-Date"],
            parameters.get("X-Amz-Content-Sha256", UNSIGNED),
            int(parameters["X-Amz-Expires"]),
        )
    except (KeyError, ValueError):
        raise S3Error(
            "AuthorizationQueryParametersError",
            "the presigned URL is missing a signature parameter; create it again",
        ) from None


def _scope(credential: str) -> tuple[str, str]:
    access_key, _, scope = credential.partition("/")
    day, _, rest = scope.partition("/")
    if not rest.endswith("/s3/aws4_request") or len(day) != len("20270101"):
        raise S3Error(
            "AuthorizationHeaderMalformed", "the credential must have the form KEY/DAY/REGION/s3/aws4_request"
        )
    return access_key, scope


def _moment(request: Request) -> str:
    moment = request.header(b"x-amz-date")
    if moment is not None:
        return moment
    try:
        return parsedate_to_datetime(request.header(b"date") or "").strftime(_MOMENT)
    except ValueError:
        raise S3Error("AccessDenied", "x-amz-date is missing: the time of the signature", 403) from None


@lru_cache(maxsize=64)
def _parse_moment(moment: str) -> int:
    return timegm(time.strptime(moment, _MOMENT))


def check_time(claim: Claim, now_s: float) -> None:
    """Raises S3Error for a signature of another time than this."""
    try:
        signed_s = _parse_moment(claim.moment)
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
    elif not 0 < claim.lasts_s <= LONGEST_S:
        raise S3Error("AccessDenied", "a presigned URL must expire in 1 second to 7 days", 403)
    elif not signed_s - SKEW_S <= now_s <= signed_s + claim.lasts_s:
        raise S3Error("AccessDenied", "the presigned URL has expired; request a new one", 403)


@lru_cache(maxsize=4096)
def key_of(secret: str, scope: str) -> bytes:
    """The key that signs for a day, a region and a service."""
    key = f"AWS4{secret}".encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    return key


def check(request: Request, pairs: Sequence[tuple[str, str]], claim: Claim, secrets: Sequence[str]) -> bytes:
    """The key that a request was signed with. Raises S3Error if it was none that belongs to `secrets`."""
    unsigned = [
        name
        for name in (header.decode("latin-1") for header in request.headers)
        if name.startswith("x-amz-") and name not in claim.signed and name not in _NOT_OURS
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
    """The request as both sides write it down, whatever proxies did to spaces and order."""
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
    # Header values are bytes, read as Latin-1; what is signed is those bytes.
    return hashlib.sha256(text.encode("latin-1", "replace")).hexdigest()
