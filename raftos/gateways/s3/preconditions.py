"""The `If-Match` and `If-None-Match` conditions of S3 writes.

The gateway compares the ETags, and the command that commits expects the version id of the object that was
compared. If another write came between, the gateway compares again. So a write takes effect only on an object
that meets its conditions, and fails with 404 or 412 only if a linearizable read has shown that it must.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftos.errors import Conflict, NotFound
from raftos.gateways.s3.call import Call, etag_of, matches_etag, path_of
from raftos.gateways.s3.errors import S3Error, not_implemented, precondition
from raftos.state.domains import files

ATTEMPTS = 5
"""A write is repeated only if another has won and its conditions still hold, which is rare."""

Value = TypeVar("Value")


class Preconditions:
    """The conditions of a write to one key. Raises S3Error for a condition on a folder."""

    def __init__(self, call: Call, key: str, if_match: str | None, if_none_match: str | None = None) -> None:
        self._call = call
        self._key = key
        self._if_match = if_match
        self._if_none_match = if_none_match
        self._is_conditional = if_match is not None or if_none_match is not None
        self._was_absent = False
        if self._is_conditional and key.endswith("/"):
            raise not_implemented("conditional writes are not supported for folders")

    @classmethod
    def of(cls, call: Call) -> Preconditions:
        """Return the conditions in a request's headers. Raises S3Error."""
        if call.header("if-unmodified-since") is not None:
            raise not_implemented("If-Unmodified-Since is not supported on writes")
        return cls(call, call.key, call.header("if-match"), call.header("if-none-match"))

    async def check(self) -> files.Expected:
        """Evaluate the conditions now, and return what a command must expect. Raises S3Error."""
        if not self._is_conditional:
            return None
        try:
            opened = await self._call.open(key=self._key)
        except S3Error as error:
            if error.s3_code != "NoSuchKey" or self._if_match is not None:
                raise
            self._was_absent = True
            return 0
        etag = etag_of(opened.headers, opened.sha256)
        if self._if_match is not None and not matches_etag(self._if_match, etag):
            raise precondition(f"the object has the ETag {etag} now")
        if self._if_none_match is not None and matches_etag(self._if_none_match, etag, weak=True):
            raise precondition("the object exists already")
        return opened.condition

    async def commit(self, write: Callable[[files.Expected], Awaitable[Value]]) -> Value:
        """Call `write` with the version to expect, until it succeeds or the conditions fail.

        Raises RaftosError.
        """
        expected = 0 if self._was_absent else await self.check()
        for _ in range(ATTEMPTS):
            try:
                return await write(expected)
            except Conflict as error:
                if expected is None or await self._is_blocked():
                    raise
                cause = error.message
            expected = await self.check()
        raise S3Error("ConditionalRequestConflict", f"{cause}; retry the request", 409)

    async def _is_blocked(self) -> bool:
        """Return whether a new object cannot have the key, because it is a folder or lies below a file."""
        if self._if_match is not None:
            return False
        groups = self._call.files.groups
        path = path_of(self._call.bucket, self._key)
        try:
            await groups.ask(files.Policy(path), fresh=True)
            status: files.Status = await groups.ask(files.Stat(path))
        except Conflict:
            return True
        except NotFound:
            return False
        return status.kind == "folder"
