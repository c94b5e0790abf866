"""The syntax of grants (`KIND:PATTERN`), and their compiled form.

Every pattern compiles to a prefix, so that one binary search serves all kinds:

| grant       | prefix  | compared with                  |
|-------------|---------|--------------------------------|
| `kv:a/`     | `a/`    | the key or name                |
| `etcd:/a/`  | `/a/`   | the key's bytes, as Latin-1    |
| `files:/a`  | `/a/`   | the path with a trailing `/`   |
| `chat:a`    | `a` NUL | the room with a trailing NUL   |
| `chat:a*`   | `a`     | the same                       |
| `service:a` | `a`     | the name with a trailing NUL   |
| `service:a$`| `a` NUL | the same; also for triggers    |
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import Literal, get_args

import msgspec

from raftos.errors import Denied, InvalidInput
from raftos.state.compat.messages import reworded
from raftos.state.limits import check_name, shown

Kind = Literal["kv", "etcd", "files", "chat", "secret", "service", "ledger", "trigger", "tasks", "compact"]
Mode = Literal["read", "write"]

KINDS: tuple[Kind, ...] = get_args(Kind)
ACTIONS: tuple[Kind, ...] = ("tasks", "compact")
"""The write grants without a pattern: submitting tasks, and compacting the history of all etcd keys."""
MAX_GRANT_BYTES = 1_100
USER_VARIABLE = "{user}"
_WORK_KINDS = ("service", "trigger")
"""The kinds whose pattern can end in `$`, which no name of theirs contains, to match one name."""


def parse_resource(text: str) -> tuple[Kind, str]:
    """Split `KIND:NAME`. Raises InvalidInput, TooLarge."""
    check_name("grant", text, MAX_GRANT_BYTES)
    if text in ACTIONS:
        return text, ""
    kind, colon, name = text.partition(":")
    if not colon or kind not in KINDS or kind in ACTIONS:
        raise InvalidInput(
            reworded(
                "grant_kind",
                "{grant} must be kv:PREFIX, etcd:PREFIX, files:/PATH, chat:ROOM, secret:PREFIX, "
                "ledger:PREFIX, service:PREFIX, trigger:PREFIX, tasks or compact",
                grant=shown(text),
            )
        )
    if kind == "files":
        parts = name.removesuffix("/").split("/")[1:]
        if not name.startswith("/") or {"", ".", ".."}.intersection(parts):
            raise InvalidInput(f"{shown(text)} needs an absolute path without empty, `.` or `..` components")
    if kind == "chat" and not name:
        raise InvalidInput("`chat:` needs a room; use chat:* for all rooms")
    return kind, name


def check_grant(text: str, mode: Mode) -> None:
    """Validate a grant, and reject patterns that would match unexpectedly. Raises InvalidInput, TooLarge."""
    kind, pattern = parse_resource(text)
    if kind == "tasks" and mode == "read":
        raise InvalidInput("`tasks` is a write grant; reading one's own tasks needs no grant")
    if kind == "compact" and mode == "read":
        raise InvalidInput("`compact` is a write grant")
    if "*" in (pattern.removesuffix("*") if kind == "chat" else pattern):
        raise InvalidInput(
            f"remove the * from {shown(text)}: only a room can end in *, and other grants match by prefix"
        )
    if {"{", "}"}.intersection(pattern.replace(USER_VARIABLE, "")):
        raise InvalidInput(f"{shown(text)} has an unknown variable; only {USER_VARIABLE} is supported")


def canonical(grant: str) -> str:
    """Return the one spelling of all equal grants: a folder's trailing slash makes no difference."""
    return grant.removesuffix("/") + "/" if grant.startswith("files:") else grant


class MissingGrant(Denied):
    """A denial that keeps its resource, so that a member can say what the caller may use instead."""

    def __init__(self, mode: Mode, kind: Kind, name: str) -> None:
        resource = kind if kind in ACTIONS else shown(f"{kind}:{name}")
        self.mode = mode
        self.kind = kind
        self.name = name
        self.cause = f"missing grant: {mode} {resource}"
        super().__init__(f"{self.cause}; ask an admin to add it to your policy")


class Grants(msgspec.Struct, frozen=True, cache_hash=True):
    """What a principal may access within its role. The default is unrestricted, without secrets."""

    restricted: bool = False
    read: tuple[str, ...] = ()
    """`KIND:PREFIX`, sorted; none is a prefix of another. Includes what is writable."""
    write: tuple[str, ...] = ()
    rate: int | None = None
    """Requests per second on each member."""
    named_secrets: frozenset[str] | None = None
    """If set, no other secret can be read, and none written."""
    teams: frozenset[str] = frozenset()
    """The teams whose work it may see."""

    def allows(self, mode: Mode, kind: Kind, name: str = "") -> bool:
        """Whether these grants permit reading or writing the named resource."""
        if kind == "secret" and self._is_out_of_scope(mode, name):
            return False
        if not self.restricted and kind != "secret":
            return True
        return _covers(self.write if mode == "write" else self.read, comparable(kind, name))

    def _is_out_of_scope(self, mode: Mode, secret: str) -> bool:
        """Whether this credential's list of named secrets forbids the access."""
        return self.named_secrets is not None and (mode == "write" or secret not in self.named_secrets)

    def require(self, mode: Mode, kind: Kind, name: str = "") -> None:
        """Raise Denied, naming the missing grant, unless the access is allowed."""
        if not self.allows(mode, kind, name):
            if kind == "secret" and self._is_out_of_scope(mode, name):
                raise Denied(
                    f"cannot {mode} the secret {shown(name)}: this JWT or task credential only reads the "
                    "secrets that were named with --secret"
                )
            raise MissingGrant(mode, kind, name)

    def prefixes(self, mode: Mode, kind: Kind, within: str = "") -> list[str]:
        """Return the sorted, disjoint prefixes of the granted names that begin with `within`."""
        if kind == "secret" and self.named_secrets is not None:
            named = (each for each in self.named_secrets if each.startswith(within))
            return list(_disjoint(each for each in named if self.allows(mode, kind, each)))
        granted = self.write if mode == "write" else self.read
        start = f"{kind}:{within}"
        if (not self.restricted and kind != "secret") or _covers(granted, start):
            return [within]
        return [each[len(kind) + 1 :] for each in granted if each.startswith(start)]

    def require_range(self, mode: Mode, key: bytes, range_end: bytes = b"") -> None:
        """Raise Denied unless a range of etcd keys lies inside one grant."""
        for text in self.prefixes(mode, "etcd"):
            if not (prefix := text.encode("latin-1")):
                return
            end = prefix[:-1] + bytes([prefix[-1] + 1])  # UTF-8 has no byte 0xFF.
            if key.startswith(prefix) and range_end != b"\0" and range_end <= end:
                return
        span = key + b".." + range_end if range_end else key
        raise MissingGrant(mode, "etcd", span.decode(errors="backslashreplace"))

    def reads_all_of(self, other: Grants) -> bool:
        """Whether everything that `other` may read is readable with these grants."""
        if self.restricted and not other.restricted:
            return False
        return all(
            _covers(self.read, each) for each in other.read if self.restricted or each.startswith("secret:")
        )


DEFAULT_GRANTS = Grants()
ADMIN_GRANTS = Grants(read=("secret:",), write=("secret:",))
NO_GRANTS = Grants(restricted=True)


def compile_grants(grants: Iterable[str], user: str | None) -> tuple[str, ...]:
    """Compile valid grants to sorted, disjoint prefixes.

    Without `user`, those with `{user}` match nothing.
    """
    prefixes = []
    for grant in grants:
        kind, _, pattern = grant.partition(":")
        if user is not None or USER_VARIABLE not in pattern:
            name = pattern.removesuffix("*").replace(USER_VARIABLE, user or "")
            if kind in _WORK_KINDS and pattern.endswith("$"):
                prefixes.append(comparable(kind, name.removesuffix("$")))
            elif kind in _WORK_KINDS or pattern.endswith("*"):
                prefixes.append(f"{kind}:{name}")
            else:
                prefixes.append(comparable(kind, name))
    return _disjoint(prefixes)


def as_grant(prefix: str) -> str:
    """Return the grant that compiles to this prefix."""
    kind, _, name = prefix.partition(":")
    if kind == "files":
        name = name.removesuffix("/") or "/"
    elif kind == "chat":
        name = name[:-1] if name.endswith("\0") else f"{name}*"
    elif kind in _WORK_KINDS:
        name = name.replace("\0", "$")
    elif kind == "etcd":
        name = name.encode("latin-1").decode()
    return kind if kind in ACTIONS else f"{kind}:{name}"


def _disjoint(prefixes: Iterable[str]) -> tuple[str, ...]:
    """Sort the prefixes, and drop each one that another covers."""
    disjoint: list[str] = []
    for prefix in sorted(prefixes):
        if not disjoint or not prefix.startswith(disjoint[-1]):
            disjoint.append(prefix)
    return tuple(disjoint)


def comparable(kind: str, name: str) -> str:
    """Return a resource as the string that is compared with compiled prefixes."""
    if kind == "files":
        return f"files:{name.removesuffix('/')}/"
    if kind == "chat" or kind in _WORK_KINDS:
        return f"{kind}:{name}\0"
    if kind == "etcd":
        return f"etcd:{name.encode().decode('latin-1')}"
    return f"{kind}:{name}"


def _covers(prefixes: tuple[str, ...], resource: str) -> bool:
    """Whether one of the sorted, disjoint prefixes matches a normalized resource."""
    position = bisect_right(prefixes, resource)
    return position > 0 and resource.startswith(prefixes[position - 1])
