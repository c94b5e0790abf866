"""S3 checksums of objects and parts.

A multipart object has one of two checksum types: a checksum of its parts' checksums, followed by their count
(`COMPOSITE`), or a checksum of the whole object, combined from the parts' without rereading them
(`FULL_OBJECT`). Only CRCs support the second.
"""

from __future__ import annotations

import hashlib
import zlib
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from raftos.gateways.s3.errors import S3Error
from raftos.gateways.s3.xml import Element

PREFIX = "x-amz-checksum-"
TYPE = "x-amz-checksum-type"
ALGORITHM = "x-amz-checksum-algorithm"
COMPOSITE = "COMPOSITE"
FULL = "FULL_OBJECT"
NAMES = ("crc32", "crc32c", "crc64nvme", "md5", "sha1", "sha256", "sha512")
_MODELS = {"crc32": "CRC32", "crc32c": "CRC32C", "crc64nvme": "CRC64-NVME"}
_CRC_BYTES = {"crc32": 4, "crc32c": 4, "crc64nvme": 8}


class Digest(Protocol):
    def update(self, content: memoryview, /) -> object: ...

    def digest(self) -> bytes: ...


class _Crc:
    def __init__(self, name: str) -> None:
        self._size_bytes = _CRC_BYTES[name]
        self._value = 0
        self._model = None if name == "crc32" else _model(name)

    def update(self, content: memoryview) -> None:
        if self._model is None:
            self._value = zlib.crc32(content, self._value)
        elif self._value:
            self._value = self._model.calc(content, self._value)
        else:
            self._value = self._model.calc(content)

    def digest(self) -> bytes:
        return self._value.to_bytes(self._size_bytes, "big")


def _model(name: str) -> Any:
    import anycrc  # Imported lazily: few clients use these CRCs.

    return anycrc.Model(_MODELS[name])


def begin(name: str) -> Digest:
    return _Crc(name) if name in _MODELS else hashlib.new(name, usedforsecurity=False)


def as_headers(name: str, digest: bytes) -> dict[str, str]:
    """Format a full-object checksum as S3 headers."""
    return {PREFIX + name: b64encode(digest).decode(), TYPE: FULL}


def elements(headers: Mapping[str, str], *, with_type: bool = True) -> list[Element]:
    """The checksum headers as XML elements, such as `ChecksumCRC32`."""
    found: list[Element] = [
        (f"Checksum{name.upper()}", headers[PREFIX + name]) for name in NAMES if PREFIX + name in headers
    ]
    return [*found, ("ChecksumType", headers[TYPE])] if with_type and TYPE in headers else found


class DeclaredChecksum(NamedTuple):
    """A checksum that a request declares in a header or a trailer."""

    algorithm: str
    value: str


def declared_checksum(headers: Mapping[str, str]) -> DeclaredChecksum | None:
    """Return the algorithm and value of the checksum in a request's headers, or None. Raises S3Error."""
    found = [
        DeclaredChecksum(name.removeprefix(PREFIX), value)
        for name, value in headers.items()
        if name.startswith(PREFIX) and name not in {TYPE, ALGORITHM}
    ]
    if len(found) > 1:
        raise S3Error("InvalidRequest", "give one checksum, not several")
    if found and found[0].algorithm not in NAMES:
        raise S3Error("NotImplemented", f"the supported checksums are {', '.join(NAMES)}", 501)
    return found[0] if found else None


def multipart_options(headers: Mapping[str, str]) -> dict[str, str]:
    """Validate a new multipart upload's checksum algorithm and type, and return them as headers.

    Raises S3Error.
    """
    name = headers.get(ALGORITHM, "").lower()
    if not name:
        if TYPE in headers:
            raise S3Error("InvalidRequest", f"{TYPE} needs {ALGORITHM}")
        return {}
    if name not in NAMES:
        raise S3Error("InvalidRequest", f"the supported checksums are {', '.join(NAMES)}")
    kind = headers.get(TYPE, FULL if name == "crc64nvme" else COMPOSITE).upper()
    if (
        kind not in {FULL, COMPOSITE}
        or (kind == FULL) > (name in _MODELS)
        or (name, kind) == ("crc64nvme", COMPOSITE)
    ):
        raise S3Error("InvalidRequest", f"{name} has no checksum of the type {kind}")
    return {ALGORITHM: name.upper(), TYPE: kind}


def combine(begun: Mapping[str, str], parts: Sequence[tuple[int, Mapping[str, str]]]) -> dict[str, str]:
    """Combine the checksums of parts, given as (size, headers); empty if any part has no checksum."""
    name = begun.get(ALGORITHM, "").lower()
    values = [headers.get(PREFIX + name, "") for _, headers in parts]
    if not name or not all(values):
        return {}
    digests = [b64decode(value) for value in values]
    if begun[TYPE] == COMPOSITE:
        digest = begin(name)
        digest.update(memoryview(b"".join(digests)))
        return {PREFIX + name: f"{b64encode(digest.digest()).decode()}-{len(parts)}", TYPE: COMPOSITE}
    model = _model(name)
    whole = int.from_bytes(digests[0], "big")
    for (size_bytes, _), each in zip(parts[1:], digests[1:], strict=True):
        whole = model.combine(whole, int.from_bytes(each, "big"), size_bytes)
    return as_headers(name, whole.to_bytes(_CRC_BYTES[name], "big"))
