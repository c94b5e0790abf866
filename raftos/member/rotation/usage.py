"""Which credentials still use the old cluster secret, as one member has seen since its start.

Derived credentials are stored nowhere, so their use is the only evidence of them. "Old" is the second secret
of the member's file. Outside a rotation, only pins are recorded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

ADMIN = "admin"
JWT = "jwt"
S3 = "s3"
CERTIFICATE = "certificate"
CLIENT = "client"
"""A raftos client. It counts as old if it has an old pin, and cannot follow a link."""
PIN = "pin"
"""A stored token that contains the fingerprint of a CA. This kind and those above are named by a token id."""
AGENT = "agent"
"""By its id. It counts as using the new secret once it has renewed everything on its node."""
ATTEMPT = "attempt"
"""Requests with a task credential. This kind and those below are named by `attempt_name`."""
RENEWED = "renewed"
"""The attempt started with an old credential, and its agent provides a new one."""
UNRENEWABLE = "unrenewable"
"""The attempt has run since before an upgrade, and has no file in which to renew its credential."""

MAX_ENTRIES = 20_000

Times = dict[tuple[str, str], int]
"""The cluster time of the latest use, by kind and name."""


class Usage(msgspec.Struct):
    old: Times = {}
    new: Times = {}


class UsageRecorder:
    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self.usage = Usage()

    def note(self, kind: str, name: str, *, is_old: bool) -> None:
        """Record a use. A full table drops the entry that has been unused for longest."""
        times = self.usage.old if is_old else self.usage.new
        times.pop((kind, name), None)
        times[kind, name] = self._now_ms()
        if len(times) > MAX_ENTRIES:
            del times[next(iter(times))]


def attempt_name(task: int, fencing_token: int) -> str:
    """Return the name under which the uses of an attempt's credential are recorded."""
    return f"{task} {fencing_token}"


def merged(usages: Iterable[Usage]) -> Usage:
    """Return the latest uses on any member."""
    total = Usage()
    for usage in usages:
        for latest, times in ((total.old, usage.old), (total.new, usage.new)):
            for key, time_ms in times.items():
                latest[key] = max(time_ms, latest.get(key, 0))
    return total
