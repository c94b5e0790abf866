"""Log entries written by the first release (commit 107aaaf), applied with that release's results.

Its members stop at different indexes, so after an upgrade some of them still apply such entries and must
reach the hash that the others have. An entry has three parts, without a wall clock, and treats keys under
`lock/` as ordinary keys. Every text in this file is part of the state hash.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping
from functools import partial

import msgspec

from raftos.errors import InvalidInput
from raftos.state.command import Command, Event, LoggedRequest, Ok, Rejected, Result, tag_of
from raftos.state.compat.messages import released_text
from raftos.state.domain import Apply, Context
from raftos.state.domains import cluster, kv, members, quota
from raftos.state.domains.cluster.domain import apply_enable
from raftos.state.domains.kv import apply as keys
from raftos.state.domains.members.domain import apply_announce, apply_register
from raftos.state.domains.quota.domain import apply_set
from raftos.state.limits import shown
from raftos.state.tally import CLUSTER_LEVEL

ENTRY_MARK = 0x93
"""The first byte of such an entry: a msgpack array of three."""
decode_entry = msgspec.msgpack.Decoder(tuple[int, int, list[LoggedRequest]]).decode

_QUOTAS = ("chat.rooms", "kv.keys", "state.bytes")
_MESSAGES = {
    "a comparison names a version, a revision or a value": "a comparison names a version or a revision"
}


def precheck(command: Command, level: int) -> Rejected | None:
    """Return the rejection that the first release gave a command before applying it, or None."""
    try:
        command.validate()
    except InvalidInput as error:
        message = released_text(error.args[0])
        return Rejected(error.code, _MESSAGES.get(message, message))
    if level < 2 and isinstance(command, members.Announce | members.Forget):
        return Rejected(
            "not_enabled",
            f"{tag_of(type(command))} can be used once every member knows level 2; upgrade all of them, "
            "`raftos status` says which are behind",
        )
    return None


def _apply_kv(apply: Apply, db: sqlite3.Connection, command: Command, context: Context) -> Result:
    """Count locks as keys while the command runs, and report them as keys."""
    counts = context.counts
    first_event = len(context.events)
    locks = counts[kv.LOCKS]
    counts[kv.KEYS] += locks
    counts[kv.LOCKS] -= locks
    result = apply(db, command, context)
    counts[kv.KEYS] -= locks
    counts[kv.LOCKS] += locks
    context.events[first_event:] = [(at, _key_event(event)) for at, event in context.events[first_event:]]
    if isinstance(result, Rejected) and result.code == "conflict":
        return Rejected(result.code, f"{released_text(result.message)}; read it again and decide anew")
    return result


def _key_event(event: Event) -> Event:
    """Convert a lock's event to the event of its key, as the first release emitted it."""
    if isinstance(event, kv.LockTaken):
        return kv.KeyWritten(kv.LOCKED + event.name, 1)
    if isinstance(event, kv.LockFreed):
        return kv.KeyDeleted(kv.LOCKED + event.name, event.expired)
    return event


def _apply_member(apply: Apply, db: sqlite3.Connection, command: Command, context: Context) -> Result:
    """Apply a command on a member, and omit a level of 1 from its result, as the first release did."""
    result = apply(db, command, context)
    if isinstance(result, Ok) and result.value.level == 1:
        fields = msgspec.structs.asdict(result.value)
        del fields["level"]
        return Ok(fields)
    return result


def _apply_enable(db: sqlite3.Connection, command: cluster.Enable, context: Context) -> Result:
    """Enable a feature level, but reject level 1, which the first release had from the start."""
    if command.level == 1 and not context.counts[CLUSTER_LEVEL]:
        return Rejected("conflict", "level 1 is enabled already, and levels never go down")
    return apply_enable(db, command, context)


def _apply_quota(db: sqlite3.Connection, command: quota.Set, context: Context) -> Result:
    """Set a quota as the first release did: it had only three, and counted locks as keys."""
    if command.name not in _QUOTAS:
        name = shown(command.name) if context.counts[CLUSTER_LEVEL] >= 2 else repr(command.name)
        return Rejected("not_found", f"there is no quota {name}; there are {', '.join(_QUOTAS)}")
    result = apply_set(db, command, context)
    if command.name == kv.KEYS:
        return Ok(quota.Quota(kv.KEYS, context.counts[kv.KEYS] + context.counts[kv.LOCKS], command.most))
    return result


APPLY: Mapping[type, Apply] = {
    kv.Put: partial(_apply_kv, keys.apply_put),
    kv.Delete: partial(_apply_kv, keys.apply_delete),
    kv.DeletePrefix: partial(_apply_kv, partial(keys.apply_delete_prefix, with_locks=True)),
    kv.Touch: partial(_apply_kv, keys.apply_touch),
    kv.Txn: partial(_apply_kv, keys.apply_txn),
    kv.Expire: partial(_apply_kv, keys.apply_expire),
    members.Announce: partial(_apply_member, apply_announce),
    members.Register: partial(_apply_member, partial(apply_register, enables_level=False)),
    cluster.Enable: _apply_enable,
    quota.Set: _apply_quota,
}
"""The commands whose results differ from today's."""
