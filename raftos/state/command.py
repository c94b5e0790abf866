"""Commands and their encoding in the log: requests, entries and results.

A **command** is a frozen, tagged value (`"kv.put"`), as are queries and events. A **request** is a command
with its request id. An **entry** is the payload of one log entry: cluster time, the leader's wall-clock time,
and a batch of requests. Applying an entry gives one **result** for each request, in order.

Request ids are RFC 9562 version 7 UUIDs. Their first 48 bits are the creation time in milliseconds of
cluster time or wall-clock time, so the state machine can reject as `expired` an id that is older than the
results it still stores. In msgpack they are 16 bytes, in JSON the usual hyphenated text.

Results are encoded as one-key maps, `{"ok": value}`, `{"rejected": {...}}`, `{"fault": {...}}`, so that the
API can pass on a successful result without decoding it (`is_ok`).
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar

import msgspec

from raftos.levels import FIRST_LEVEL

ENTRY_VERSION = 1
REQUEST_ID_BYTES = 16
MAX_ROWS = 1_000
"""The maximum number of rows that one command touches, and of items that one query returns."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode
_OK_PREFIX = b"\x81\xa2ok"


def tag_of(kind: type[msgspec.Struct]) -> str:
    """Return the tag of a command, query or event class, such as `"kv.put"`."""
    return str(kind.__struct_config__.tag)


def described(description: str, **limits: Any) -> msgspec.Meta:
    """Return the annotation that documents one field.

    `limits` are JSON schema keywords, which are shown but not enforced here.
    """
    return msgspec.Meta(description=description, extra_json_schema=limits or None)


class Command(msgspec.Struct, frozen=True, gc=False, tag_field="type", forbid_unknown_fields=True):
    """Base of every command. Subclasses set `tag="domain.verb"`."""

    since: ClassVar[int] = FIRST_LEVEL
    """The feature level that introduced the command; below it the command is rejected as `not_enabled`."""
    internal: ClassVar[bool] = False
    """Whether only members propose the command, so that the API does not expose it."""

    def validate(self) -> None:
        """Check the fields against their limits. Raises InvalidInput, TooLarge."""

    def value_level(self) -> int:
        """Return the cluster feature level that this command's field values require.

        Override this method if a later feature level allows new values.
        """
        return FIRST_LEVEL


class Query(msgspec.Struct, frozen=True, tag_field="type", forbid_unknown_fields=True):
    """Base of every query. Subclasses set `tag="domain.name"`; fields are the URL parameters."""

    point: ClassVar[bool] = False
    """Whether the query reads one row by key; it then runs on the event loop instead of a thread."""
    searching: ClassVar[bool] = False
    """Whether the query uses the member's own search index (`search_index.py`)."""
    listing: ClassVar[bool] = False
    """Whether the query reads a range of rows that is often short; it is tried on the event loop first."""
    min_level: ClassVar[int] = FIRST_LEVEL
    """The feature level that created the query's tables; below it the query is rejected as `not_enabled`."""

    def validate(self) -> None:
        """Check the fields against their limits. Raises InvalidInput, TooLarge."""


Answers = Mapping[type[Command | Query], type[msgspec.Struct]]


class Event(msgspec.Struct, frozen=True, gc=False, tag_field="type"):
    """Base of every event. Subclasses set `tag="domain.what_happened"`.

    The first field is the subject, which watchers filter by.
    """


class Ok(msgspec.Struct, frozen=True, gc=False):
    """The command was applied; `value` is the response that its domain returned."""

    value: Any = None


class Rejected(msgspec.Struct, frozen=True):
    """The domain rejected the command and changed nothing. `code` is one of `errors.BY_CODE`."""

    code: str
    message: str


class Failed(msgspec.Struct, frozen=True):
    """A deterministic bug in domain code: the command was rolled back (a `Fault` to the user)."""

    message: str


Result = Ok | Rejected | Failed


def encode_result(result: Result) -> bytes:
    match result:
        case Ok(value):
            return _encode({"ok": value})
        case Rejected(code, message):
            return _encode({"rejected": Rejected(code, str(message))})
        case Failed():
            return _encode({"fault": result})


def is_ok(encoded: bytes) -> bool:
    """Whether an encoded result is an `Ok`, without decoding it."""
    return encoded.startswith(_OK_PREFIX)


class _Wire(msgspec.Struct, frozen=True):
    ok: Any = msgspec.UNSET
    rejected: Rejected | msgspec.UnsetType = msgspec.UNSET
    fault: Failed | msgspec.UnsetType = msgspec.UNSET


_decode_wire = msgspec.msgpack.Decoder(_Wire).decode


def decode_result(encoded: bytes) -> Result:
    """Decode the output of `encode_result`, with `Ok.value` as plain dictionaries and lists."""
    wire = _decode_wire(encoded)
    if isinstance(wire.rejected, Rejected):
        return wire.rejected
    if isinstance(wire.fault, Failed):
        return wire.fault
    return Ok(wire.ok)


def encode_compact(value: object) -> bytes:
    """Encode `value` with the shortest header for every map.

    msgspec sizes a struct's header by its declared fields, including omitted ones, so a 16th field changes
    the bytes of every value. Stored rows and request checksums must be the same in every version.
    """
    return _encode(_decode(_encode(value)))


class AccessCondition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of access by which a member authorized a request (`access_conditions.py`)."""

    changes: int
    """The count of changes to users, tokens and policies."""
    attempt: tuple[int, int] | None = None
    """For a task credential: the task, and the fencing token of its attempt."""


class LoggedRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A request of a log entry, with its command still encoded."""

    id: bytes
    body: msgspec.Raw
    condition: AccessCondition | None = None


def encode_request(request_id: bytes, command: Command, condition: AccessCondition | None = None) -> bytes:
    request = (request_id, command) if condition is None else (request_id, command, condition)
    if hasattr(command, "spec"):  # A task's `Spec` has more than 15 fields.
        return encode_compact(request)
    return _encode(request)


_decode_request = msgspec.msgpack.Decoder(LoggedRequest).decode


def split_request(encoded: bytes) -> tuple[bytes, msgspec.Raw]:
    """Split an encoded request into its id and its encoded command."""
    request = _decode_request(encoded)
    return request.id, request.body


RENEWALS = ("kv.renew", "kv.touch", "etcd.renew", "inodes.lock")
"""The commands that extend a lock or a lease. They overtake other writes, because a late one loses it."""
_RENEWAL_TAGS = tuple(_encode("type") + _encode(tag) for tag in RENEWALS)
_TAG_OFFSET = len(_encode((bytes(REQUEST_ID_BYTES), {})))


def tag_filter(*tags: str) -> Callable[[Sequence[bytes]], list[bytes]]:
    """Return a function that selects the requests with these commands, which must have at most 15 fields."""
    prefixes = tuple(_encode("type") + _encode(tag) for tag in tags)
    return lambda requests: [each for each in requests if each.startswith(prefixes, _TAG_OFFSET)]


def are_renewals(requests: Sequence[bytes]) -> bool:
    """Whether all of these encoded requests extend a lock or a lease."""
    return all(request.startswith(_RENEWAL_TAGS, _TAG_OFFSET) for request in requests)


def encode_entry(time_ms: int, requests: Sequence[bytes], wall_ms: int | None = None) -> bytes:
    """Encode one log entry, `[version, time_ms, wall_ms, [request, ...]]`, from encoded requests.

    `time_ms` is cluster time; `wall_ms` is the leader's wall-clock time, and defaults to `time_ms`.
    """
    head = (
        b"\x94" + _encode(ENTRY_VERSION) + _encode(time_ms) + _encode(time_ms if wall_ms is None else wall_ms)
    )
    return b"".join((head, b"\xdd", len(requests).to_bytes(4, "big"), *requests))


def new_request_id(created_ms: int) -> bytes:
    """Return a version 7 UUID with the creation time `created_ms`, in cluster time."""
    tail = bytearray(os.urandom(10))
    tail[0] = 0x70 | (tail[0] & 0x0F)
    tail[2] = 0x80 | (tail[2] & 0x3F)
    return created_ms.to_bytes(6, "big") + bytes(tail)


class RequestIds:
    """A fast generator of request ids.

    The random bits are drawn once and then incremented (RFC 9562, 6.2, method 2): a system call for each id
    would be the most expensive part of a small command.
    """

    def __init__(self) -> None:
        # Clear a high bit of the random counter, so that incrementing it cannot overflow into the UUID's
        # variant bits.
        self._tail = int.from_bytes(new_request_id(0), "big") & ~(1 << 61)

    def mint(self, created_ms: int) -> bytes:
        """Return a new request id with the creation time `created_ms`, in cluster time."""
        self._tail += 1
        return ((created_ms << 80) | self._tail).to_bytes(REQUEST_ID_BYTES, "big")


def created_ms(request_id: bytes) -> int:
    """Return the creation time inside a request id, in milliseconds of cluster time."""
    return int.from_bytes(request_id[:6], "big")


def parse_request_id(text: str) -> bytes:
    """Parse a textual version 7 UUID into its 16 bytes. Raises `ValueError` for anything else."""
    parsed = uuid.UUID(text)
    if parsed.version != 7:
        raise ValueError("a request id is a version 7 UUID: its first 48 bits are its creation time")
    return parsed.bytes


def format_request_id(request_id: bytes) -> str:
    return str(uuid.UUID(bytes=request_id))
