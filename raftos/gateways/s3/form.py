"""PostObject: an upload from an HTML form, which a signed policy authorizes.

The policy must have a condition on every field, so the holder of a form can choose only what its signer left
open. The upload then runs as a PutObject by the signer, with the fields as its headers.
"""

from __future__ import annotations

import hmac
import re
import sys
from base64 import b64decode
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Annotated
from urllib.parse import quote, urlencode

import msgspec

from raftos.api.http.responses import Response
from raftos.gateways.s3 import checksums, sigv2, sigv4, tags, write
from raftos.gateways.s3.call import STORED_HEADERS, Call, header_lines
from raftos.gateways.s3.errors import S3Error
from raftos.gateways.s3.xml import XML, parse, render
from raftos.state.domains import files

_NEED_NO_CONDITION = ("policy", "signature", "x-amz-signature", "awsaccesskeyid")
_REDIRECT = re.compile(r"(https?://[^\x00-\x20#]+)(#[^\x00-\x20]*)?")


class _Policy(msgspec.Struct):
    expiration: Annotated[str, msgspec.Meta(pattern=r"^[0-9-]{10}T[0-9:.]+Z$")]
    conditions: list[dict[str, str] | tuple[str, str | int, str | int]]


def access_key(fields: Mapping[str, str]) -> str:
    """Return the access key that claims to have signed the form. Raises S3Error."""
    is_v4 = "x-amz-credential" in fields
    needed = ("policy", "x-amz-signature") if is_v4 else ("policy", "signature", "awsaccesskeyid")
    if not fields.keys() & {*_NEED_NO_CONDITION}:
        raise S3Error("AccessDenied", "anonymous uploads are not supported; sign a policy for the form", 403)
    if missing := [name for name in ("key", *needed) if not fields.get(name)]:
        raise S3Error("InvalidArgument", f"the form needs these fields before `file`: {', '.join(missing)}")
    return sigv4.split_credential(fields["x-amz-credential"])[0] if is_v4 else fields["awsaccesskeyid"]


def check_signature(fields: Mapping[str, str], secrets: Sequence[str]) -> None:
    """Raises S3Error."""
    if "x-amz-credential" in fields:
        _, scope = sigv4.split_credential(fields["x-amz-credential"])
        expected = (sigv4.signature(sigv4.key_of(secret, scope), fields["policy"]) for secret in secrets)
        is_signed = any(
            hmac.compare_digest(each.encode(), fields["x-amz-signature"].encode()) for each in expected
        )
    else:
        is_signed = sigv2.is_signed(fields["policy"].encode(), fields["signature"], secrets)
    if not is_signed:
        raise S3Error("SignatureDoesNotMatch", "the signature does not match this policy and key", 403)


def check_policy(fields: Mapping[str, str], now_s: float) -> range:
    """Check the fields, which include `bucket`, and return the allowed sizes of the file. Raises S3Error."""
    sizes = range(sys.maxsize)
    covered = set(_NEED_NO_CONDITION)
    try:
        policy = msgspec.json.decode(b64decode(fields["policy"]), type=_Policy)
        if datetime.fromisoformat(policy.expiration).timestamp() < now_s:
            raise _denied("it has expired")
        for operator, first, second in _conditions(policy):
            if operator == "content-length-range" and 0 <= int(first) <= int(second):
                sizes = range(max(sizes.start, int(first)), min(sizes.stop, int(second) + 1))
            elif operator in {"eq", "starts-with"} and first.startswith("$"):
                name = first[1:].lower()
                covered.add(name)
                if not _holds(operator, name, fields.get(name, ""), second):
                    raise _denied(f"the condition `{name} {operator} {second}` is not met")
            else:
                raise ValueError(f"`{operator} {first} {second}` is not a condition")  # noqa: TRY301
    except (ValueError, msgspec.DecodeError) as error:
        raise S3Error("InvalidPolicyDocument", f"the form's policy is invalid: {error}") from None
    if extra := [
        name for name in fields.keys() - covered if not name.startswith(("x-ignore-", checksums.PREFIX))
    ]:
        raise _denied(f"it has no condition for {', '.join(sorted(extra))}")
    return sizes


def _conditions(policy: _Policy) -> list[tuple[str, str, str]]:
    found: list[tuple[str, str, str]] = []
    for each in policy.conditions:
        if not each:
            raise ValueError("a condition is empty")
        if isinstance(each, dict):
            found += [("eq", f"${name}", value) for name, value in each.items()]
        else:
            found.append((each[0].lower(), str(each[1]), str(each[2])))
    return found


def _holds(operator: str, name: str, value: str, expected: str) -> bool:
    if operator == "eq":
        return value == expected
    # Browsers use the last of several content types, so each must match.
    values = [each.strip() for each in value.split(",")] if name == "content-type" else [value]
    return all(each.startswith(expected) for each in values)


def _denied(why: str) -> S3Error:
    return S3Error("AccessDenied", f"the form's policy does not allow this upload: {why}", 403)


def headers_of(fields: Mapping[str, str]) -> dict[bytes, bytes]:
    """The headers of the equivalent PutObject. Raises Malformed, S3Error."""
    found = {
        name: value
        for name, value in fields.items()
        if name in {*STORED_HEADERS, "content-md5"} or name.startswith("x-amz-")
    }
    if fields.get("tagging"):
        found["x-amz-tagging"] = urlencode(tags.from_document(parse(fields["tagging"].encode(), "Tagging")))
    return {name.encode(): value.encode() for name, value in found.items()}


async def upload(call: Call, fields: Mapping[str, str], origin: str) -> Response:
    """Store the file, and respond as the form asks. `origin` is the URL at which the client sent it."""
    files.check_path(call.path, "key")
    headers = await write.store(call)
    if redirect := _REDIRECT.fullmatch(fields.get("success_action_redirect") or fields.get("redirect", "")):
        query = urlencode({"bucket": call.bucket, "key": call.key, "etag": headers["ETag"]})
        target = f"{redirect[1]}{'&' if '?' in redirect[1] else '?'}{query}{redirect[2] or ''}"
        return Response(303, b"", XML, header_lines({**headers, "Location": target}))
    location = origin + quote(call.path)
    status = {"200": 200, "201": 201}.get(fields.get("success_action_status", ""), 204)
    result = [("Location", location), ("Bucket", call.bucket), ("Key", call.key), ("ETag", headers["ETag"])]
    body = render("PostResponse", result, has_namespace=False) if status == 201 else b""
    return Response(status, body, XML, header_lines({**headers, "Location": location}))
