"""Reads a `multipart/form-data` body (RFC 7578): the fields into memory, then the file as a stream."""

from __future__ import annotations

import asyncio
import re
import sys

from raftos.api.http.connection import BODY_S, Request
from raftos.api.http.request_body import BodyStream
from raftos.gateways.s3.errors import S3Error

MAX_FIELDS_BYTES = 20 * 1024
BLOCK_BYTES = 256 * 1024
_NAME = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
_PARAMETER = re.compile(r';[ \t]*([A-Za-z]+)=(?:"((?:\\"|[^"\r\n])*)"|([^;\s]*))')
_FILE_FIELD = re.compile(rb';[ \t]*name="?file[";\s]', re.IGNORECASE)


def _parameters(headers: str) -> dict[str, str]:
    """The `; name=value` pairs in header text. Browsers do not escape backslashes, so neither does this."""
    found = _PARAMETER.findall(headers)
    return {name.lower(): quoted.replace('\\"', '"') or plain for name, quoted, plain in found}


def _malformed(why: str) -> S3Error:
    return S3Error("MalformedPOSTRequest", f"the body is not a valid form: {why}")


class Form(BodyStream):
    """A form. After `read_fields`, `fill` reads its file, whose size must be in the range `sizes`."""

    def __init__(self, request: Request) -> None:
        super().__init__(None, None)
        assert request.intake is not None
        self._source = request.intake
        boundary = _parameters(request.header(b"content-type") or "").get("boundary")
        if not boundary or not boundary.isascii():
            raise _malformed("Content-Type has no boundary")
        self._delimiter = f"\r\n--{boundary}".encode()
        self._rest = b""
        """Input that has not been searched, or that may be the start of the delimiter."""
        self._ready = memoryview(b"")
        self._ended = False
        self._file_bytes = 0
        self.sizes = range(sys.maxsize)

    async def _read(self, size_bytes: int) -> memoryview:
        block = memoryview(bytearray(size_bytes))
        return block[: await self._source.fill(block)]

    async def read_fields(self) -> dict[str, str]:
        """Return the fields before the file, by lower-case name, with `${filename}` expanded.

        Raises S3Error.
        """
        try:
            async with asyncio.timeout(BODY_S):  # The client is not authenticated yet.
                start = b"\r\n" + await self._read(MAX_FIELDS_BYTES)
            parts = start.split(self._delimiter)[1:]
            fields: dict[str, str] = {}
            for number, part in enumerate(parts):
                head, separator, value = part.partition(b"\r\n\r\n")
                if not separator:
                    break
                described = _parameters(head.decode())
                name = described.get("name", "")
                if not _NAME.fullmatch(name):
                    raise _malformed("a field's name is missing, or is not a valid header name")
                if (name := name.lower()) == "file":
                    self._rest = self._delimiter.join((value, *parts[number + 1 :]))
                    filename = re.split(r"[/\\]", described.get("filename", ""))[-1]
                    return {key: text.replace("${filename}", filename) for key, text in fields.items()}
                if number + 1 < len(parts):  # The last value may be cut off.
                    fields[name] = f"{fields[name]},{value.decode()}" if name in fields else value.decode()
        except (TimeoutError, ConnectionResetError):
            raise S3Error("RequestTimeout", "the form's fields did not arrive in time") from None
        except UnicodeDecodeError:
            raise _malformed("a field is not UTF-8") from None
        if len(start) > MAX_FIELDS_BYTES:
            raise S3Error("MaxPostPreDataLengthExceededError", "the fields before `file` exceed 20 KiB")
        raise S3Error("InvalidArgument", "the form has no field `file`")

    async def fill(self, buffer: memoryview) -> int:
        """Read the file until the buffer is full. Raises S3Error, ConnectionResetError."""
        filled = 0
        while filled < len(buffer) and (self._ready or not self._ended):
            if not self._ready:
                await self._advance()
            count = min(len(self._ready), len(buffer) - filled)
            buffer[filled : filled + count] = self._ready[:count]
            self._ready = self._ready[count:]
            filled += count
        return filled

    async def _advance(self) -> None:
        block = await self._read(BLOCK_BYTES)
        content = self._rest + block
        end = content.find(self._delimiter)
        self._ended = end >= 0
        if not self._ended:
            if not block:
                raise _malformed("it ends inside the file")
            end = max(0, len(content) - len(self._delimiter))
        self._ready = memoryview(content)[:end]
        self._rest = content[end:]
        self._file_bytes += end
        if self._file_bytes >= self.sizes.stop:
            raise S3Error("EntityTooLarge", f"the policy allows at most {self.sizes.stop - 1} bytes")
        if self._ended:
            if self._file_bytes < self.sizes.start:
                raise S3Error("EntityTooSmall", f"the policy requires at least {self.sizes.start} bytes")
            # Later fields, such as the submit button, are ignored, but another file must not be.
            if _FILE_FIELD.search(self._rest + await self._read(MAX_FIELDS_BYTES)):
                raise S3Error("IncorrectNumberOfFilesInPostRequest", "a form uploads exactly one file")
