"""The etcd v3 key space, for etcd clients.

It is separate from `kv`. Keys are bytes, every change is retained until it is compacted, and the domain has
its own revision, which starts at 1 and rises with each transaction that changes something. Reads at an old
revision and watches are therefore served from the table alone.

A **transaction** is a list of branches, of which the first is the root; a step may refer to a later branch.
This allows nesting in a flat value. All comparisons, including those of nested branches, are evaluated before
anything is written.

Rejections use etcd's own error messages, because clients match on them. docs/reference/etcd.md lists the
differences from etcd.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import msgspec

from raftos.errors import InvalidInput, TooLarge
from raftos.levels import ETCD_SINCE
from raftos.state.command import Answers, Command, Query, described
from raftos.state.compat.messages import reworded
from raftos.state.limits import check_count, check_integers, check_number

REVISION = "etcd.revision"
COMPACTED = "etcd.compacted"
LEASES = "etcd.leases"
NEWEST = 2**63 - 1
"""The sentinel stored as a key version's end revision (`until`) while that version is still current."""
MAX_STEPS = 128
MAX_DELETED = 450
"""The number of keys that any command may delete; each deletion touches two rows."""
MAX_BULK_DELETED = 25_000
"""The number of keys that the larger deletes of one log entry may delete together, from level 5."""
MAX_FOUND = 100_000
MAX_REQUEST_BYTES = 1_572_864
MIN_TTL_S = 2
MAX_TTL_S = 9_000_000_000
MAX_LEASES = 100_000
MAX_ENDING = 100
MAX_ENDING_PER_ROUND = 1_000
"""Enough to outpace clients' grants, and few enough that their writes wait only milliseconds behind them."""
MAX_TRIMS = 10
MAX_PAGE = 1_000
MAX_PAGE_BYTES = 2**20
"""A page of key changes ends after the revision at which its values add up to this many bytes."""
MAX_REVISION_BYTES = 256 * 2**20
"""The limit on the keys and values in the changes of one revision, which a watch receives together."""
MAX_RESPONSE_BYTES = 64 * 2**20
"""The limit on the keys and values in one response, and in the results of one log entry's transactions."""
PAIR_BYTES = 64
"""The overhead of one key in a response."""
LARGE_RESPONSE = f"etcdserver: the response would exceed {MAX_RESPONSE_BYTES >> 20} MiB; request fewer keys"
BUSY = "etcdserver: too many large requests at a time; send it again"

EMPTY_KEY = "etcdserver: key is not provided"
NO_KEY = "etcdserver: key not found"
NO_LEASE = "etcdserver: requested lease not found"
LEASE_TAKEN = "etcdserver: lease already exists"
LONG_LEASE = "etcdserver: too large lease TTL"
VALUE_GIVEN = "etcdserver: value is provided"
LEASE_GIVEN = "etcdserver: lease is provided"
TOO_MANY_STEPS = "etcdserver: too many operations in txn request"
WRITTEN_TWICE = "etcdserver: duplicate key given in txn request"
TOO_LARGE = "etcdserver: request is too large"
IS_COMPACTED = "etcdserver: mvcc: required revision has been compacted"
IS_FUTURE = "etcdserver: mvcc: required revision is a future revision"

Key = Annotated[bytes, described("Any bytes, at least one.")]
RangeEnd = Annotated[
    bytes,
    described("The exclusive end of the range. Omitted: one key. A single NUL: all keys from `key` on."),
]
LeaseId = Annotated[int, described("The lease id.")]
Target = Literal["key", "version", "created", "mod", "value"]
Order = Literal["none", "ascend", "descend"]


# The operations and comparisons that make up an etcd transaction


class Find(msgspec.Struct, frozen=True, tag_field="type", tag="find", omit_defaults=True):
    """Read a range of keys as of a revision; 0 means the latest."""

    key: Key
    range_end: RangeEnd = b""
    revision: int = 0
    limit: int = 0
    sort_target: Target = "key"
    sort_order: Order = "none"
    keys_only: bool = False
    count_only: bool = False
    min_mod: int = 0
    max_mod: int = 0
    min_created: int = 0
    max_created: int = 0


class Put(msgspec.Struct, frozen=True, tag_field="type", tag="put", omit_defaults=True):
    """Write a key, and bind it to a lease, or to none."""

    key: Key
    value: bytes = b""
    lease: int = 0
    prev: Annotated[bool, described("Return the previous key-value pair.")] = False
    keep_value: bool = False
    keep_lease: bool = False


class Remove(msgspec.Struct, frozen=True, tag_field="type", tag="remove", omit_defaults=True):
    """Delete a range of keys."""

    key: Key
    range_end: RangeEnd = b""
    prev: bool = False


class Nested(msgspec.Struct, frozen=True, tag_field="type", tag="nested"):
    """A step that runs a nested transaction, given by its index in `Txn.branches`."""

    branch: int


Step = Find | Put | Remove | Nested


class Compare(msgspec.Struct, frozen=True, omit_defaults=True):
    """A condition on a key, or on all keys of a range."""

    key: Key
    target: Literal["version", "created", "mod", "value", "lease"] = "version"
    sign: Literal["=", ">", "<", "!="] = "="
    number: int = 0
    value: bytes = b""
    range_end: RangeEnd = b""


class Branch(msgspec.Struct, frozen=True, omit_defaults=True):
    """Conditions, and the steps to take if all of them hold, or if not."""

    compare: tuple[Compare, ...] = ()
    success: tuple[Step, ...] = ()
    failure: tuple[Step, ...] = ()


# Commands for etcd transactions, leases and compaction


class Txn(Command, frozen=True, tag="etcd.txn"):
    """Read and write several keys atomically. It gets one revision if it changes anything."""

    since: ClassVar[int] = ETCD_SINCE

    branches: Annotated[tuple[Branch, ...], described("The branches; the first is the root.", minItems=1)]
    alone: Annotated[bool, described("True for a plain put, which checks the lease before the key.")] = False

    @property
    def steps(self) -> list[Step]:
        """The steps of all branches, whether or not they will run."""
        return [step for branch in self.branches for step in (*branch.success, *branch.failure)]

    @property
    def is_read_only(self) -> bool:
        return not any(isinstance(step, Put | Remove) for step in self.steps)

    @property
    def plain_put(self) -> Put | None:
        """The only step, if that is an unconditional put without a lease or options."""
        if len(self.branches) != 1:
            return None
        branch = self.branches[0]
        if len(branch.success) != 1 or branch.compare or branch.failure:
            return None
        put = branch.success[0]
        if type(put) is not Put or put.lease or put.prev or put.keep_value or put.keep_lease:
            return None
        return put

    def validate(self) -> None:
        put = self.plain_put
        is_valid_put = put is not None and put.key and len(put.key) + len(put.value) <= MAX_REQUEST_BYTES
        if not is_valid_put:
            self.validate_up_to(MAX_STEPS)

    def validate_up_to(self, max_branches: int) -> None:
        """Validate with this limit on branches. Only a transaction outside the log may exceed `MAX_STEPS`."""
        check_count("branches", len(self.branches), 1, max_branches)
        known: set[int] = set()
        for place, branch in enumerate(self.branches):
            for step in (*branch.success, *branch.failure):
                if isinstance(step, Nested):
                    # Reject a branch that two steps refer to: it would double the work at every level of
                    # nesting.
                    if not place < step.branch < len(self.branches) or step.branch in known:
                        raise InvalidInput(
                            reworded(
                                "nested_txn",
                                "a nested transaction must refer to a later branch, used only once",
                            )
                        )
                    known.add(step.branch)
        _check_branch(self, 0, MAX_STEPS)
        puts = [step for step in self.steps if isinstance(step, Put)]
        if sum(len(step.key) + len(step.value) for step in puts) > MAX_REQUEST_BYTES:
            raise TooLarge(TOO_LARGE)
        # As in etcd, a transaction may delete an open-ended range and write keys in it, to replace everything
        # atomically. That is rejected if a put keeps its old value or lease, which the deletion would have
        # removed.
        is_strict = any(step.keep_value or step.keep_lease for step in puts)
        written(self, self.branches[0].success, is_strict=is_strict)
        written(self, self.branches[0].failure, is_strict=is_strict)


def _check_branch(txn: Txn, place: int, max_steps: int) -> None:
    """Validate a branch and those nested in it, which may have `max_steps` operations together."""
    branch = txn.branches[place]
    largest = max(len(branch.compare), len(branch.success), len(branch.failure))
    if largest > max_steps:
        raise InvalidInput(TOO_MANY_STEPS)
    if not all(compare.key for compare in branch.compare):
        raise InvalidInput(EMPTY_KEY)
    for part in (*branch.compare, *branch.success, *branch.failure):
        check_integers(part)
    for step in (*branch.success, *branch.failure):
        if isinstance(step, Nested):
            _check_branch(txn, step.branch, max_steps - largest)
        elif not step.key:
            raise InvalidInput(EMPTY_KEY)
        elif isinstance(step, Put) and step.keep_value and step.value:
            raise InvalidInput(VALUE_GIVEN)
        elif isinstance(step, Put) and step.keep_lease and step.lease:
            raise InvalidInput(LEASE_GIVEN)


def holds(key: bytes, range_end: bytes, found: bytes) -> bool:
    """Whether the key `found` lies in the etcd range given by `key` and `range_end`."""
    if not range_end:
        return found == key
    return key <= found and (range_end == b"\0" or found < range_end)


def written(txn: Txn, steps: tuple[Step, ...], *, is_strict: bool) -> tuple[set[bytes], list[Remove]]:
    """Return the keys that these steps write and the ranges that they delete.

    Raises InvalidInput for a key that is written twice, or is both written and deleted. Only one side of a
    nested branch runs, so both sides may write the same key. Open-ended ranges count only if `is_strict`.
    """
    deletes = [step for step in steps if isinstance(step, Remove) and (is_strict or step.range_end != b"\0")]
    keys: set[bytes] = set()

    def write(more: set[bytes], besides: set[bytes]) -> None:
        for key in more - besides:
            if key in keys or any(holds(each.key, each.range_end, key) for each in deletes):
                raise InvalidInput(WRITTEN_TWICE)
        keys.update(more)

    for step in steps:
        if isinstance(step, Nested):
            (taken, removed), (other, also) = (
                written(txn, side, is_strict=is_strict)
                for side in (txn.branches[step.branch].success, txn.branches[step.branch].failure)
            )
            write(taken, set())
            write(other, taken)
            deletes += [*removed, *also]
    for step in steps:
        if isinstance(step, Put):
            write({step.key}, set())
    return keys, deletes


class Grant(Command, frozen=True, tag="etcd.grant"):
    """Grant a lease. Attached keys are deleted when it expires."""

    since: ClassVar[int] = ETCD_SINCE

    id: Annotated[int, described("The lease id, chosen by the client; not 0.")]
    ttl_s: Annotated[int, described("The lease's TTL in seconds; at least 2.")]

    def validate(self) -> None:
        check_integers(self)
        if not self.id:
            raise InvalidInput(reworded("lease_zero", "a lease id must not be 0; choose another id"))
        if self.ttl_s > MAX_TTL_S:
            raise InvalidInput(LONG_LEASE)


class Renew(Command, frozen=True, tag="etcd.renew"):
    """Renew a lease. A missing lease returns a `ttl_s` of 0."""

    since: ClassVar[int] = ETCD_SINCE

    id: LeaseId

    validate = check_integers


class Revoke(Command, frozen=True, tag="etcd.revoke"):
    """Revoke a lease and delete its keys."""

    since: ClassVar[int] = ETCD_SINCE

    id: LeaseId

    validate = check_integers


class Compact(Command, frozen=True, tag="etcd.compact"):
    """Compact the history before a revision."""

    since: ClassVar[int] = ETCD_SINCE

    revision: Annotated[int, described("The oldest revision that can still be read.")]

    validate = check_integers


class Ending(msgspec.Struct, frozen=True):
    """A lease observed to have expired."""

    id: int
    expires_ms: int
    ttl_ms: int


class Expire(Command, frozen=True, tag="etcd.expire"):
    """Delete expired leases and their keys, unless a lease was renewed after this was proposed."""

    since: ClassVar[int] = ETCD_SINCE
    internal: ClassVar[bool] = True

    leases: Annotated[tuple[Ending, ...], described("The leases observed to have expired.")]

    def validate(self) -> None:
        check_count("leases", len(self.leases), 1, MAX_ENDING)


class Trim(Command, frozen=True, tag="etcd.trim"):
    """Delete a bounded batch of the key versions that compaction has made unreadable."""

    since: ClassVar[int] = ETCD_SINCE
    internal: ClassVar[bool] = True


# Queries that read etcd keys, their change history and leases


class Range(Query, frozen=True, tag="etcd.range"):
    """Keys of a range, as of a revision."""

    key: Key
    range_end: RangeEnd = b""
    revision: Annotated[int, described("The revision to read at; 0 for the latest.")] = 0
    limit: Annotated[int, described("The maximum number of keys; 0 for all.")] = 0
    sort_target: Annotated[Target, described("The field to sort by.")] = "key"
    sort_order: Annotated[
        Order, described("The sort order. If omitted, the limit is applied in key order before sorting.")
    ] = "none"
    keys_only: Annotated[bool, described("Omit the values.")] = False
    count_only: Annotated[bool, described("Return only the number of keys.")] = False
    min_mod: Annotated[int, described("Only keys changed at this revision or later.")] = 0
    max_mod: Annotated[int, described("Only keys changed at this revision or earlier.")] = 0
    min_created: Annotated[int, described("Only keys created at this revision or later.")] = 0
    max_created: Annotated[int, described("Only keys created at this revision or earlier.")] = 0
    page_bytes: Annotated[
        int | msgspec.UnsetType, described("Stop after about this many bytes, and set `more`.")
    ] = msgspec.UNSET

    @property
    def listing(self) -> bool:  # type: ignore[override]
        """A caller that asks for pages expects many keys."""
        return self.page_bytes is msgspec.UNSET

    @property
    def point(self) -> bool:  # type: ignore[override]
        return not self.range_end and not self.revision

    def validate(self) -> None:
        if not self.key:
            raise InvalidInput(EMPTY_KEY)
        check_integers(self)


class Changes(Query, frozen=True, tag="etcd.changes"):
    """Every change from a revision on, whole revisions at a time."""

    since: Annotated[int, described("The first revision to return.", minimum=1)]
    limit: Annotated[
        int,
        described("The approximate number of changes; fewer if they are large.", minimum=1, maximum=MAX_PAGE),
    ] = MAX_PAGE

    def validate(self) -> None:
        check_number("since", self.since, 1, NEWEST)
        check_number("limit", self.limit, 1, MAX_PAGE)


class ShowLease(Query, frozen=True, tag="etcd.lease"):
    """Get a lease and its keys. A missing lease has a `ttl_s` of -1."""

    id: LeaseId
    now_ms: Annotated[int, described("The current cluster time; by default that of the last write.")] = 0

    validate = check_integers


class ListLeases(Query, frozen=True, tag="etcd.leases"):
    """The ids of all leases, and the current revision."""


# Response types of the etcd commands and queries


class Pair(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A key-value pair at some revision."""

    key: bytes
    created: int
    mod: int
    version: int
    value: bytes = b""
    lease: int = 0


class Found(msgspec.Struct, frozen=True, tag_field="type", tag="found", omit_defaults=True):
    """The result of a range read: the total `count` of keys, and the pairs within the limit."""

    revision: int
    pairs: list[Pair] = []
    count: int = 0
    more: bool = False


class Wrote(msgspec.Struct, frozen=True, tag_field="type", tag="wrote", omit_defaults=True):
    revision: int
    prev: Pair | None = None


class Removed(msgspec.Struct, frozen=True, tag_field="type", tag="removed", omit_defaults=True):
    revision: int
    count: int = 0
    prev: list[Pair] = []


class Taken(msgspec.Struct, frozen=True):
    """Which side of a branch was taken, and the outcome of each of its steps."""

    branch: int
    succeeded: bool
    outcomes: list[Found | Wrote | Removed | Nested]


class Done(msgspec.Struct, frozen=True):
    """A transaction's result: the outcome of each branch that ran, starting with the root."""

    revision: int
    branches: list[Taken]


class Lease(msgspec.Struct, frozen=True, omit_defaults=True):
    """A lease and its remaining TTL."""

    id: int
    ttl_s: int
    revision: int
    granted_s: int = 0
    keys: list[bytes] = []


class Leases(msgspec.Struct, frozen=True):
    ids: list[int]
    revision: int


class Change(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A change of a key: the new pair, with version 0 for a deletion, and the previous pair."""

    pair: Pair
    prev: Pair | None = None


class Page(msgspec.Struct, frozen=True):
    """Changes up to and including `revision`; resume from the next revision."""

    changes: list[Change]
    revision: int
    compacted: Annotated[
        int, described("If not 0, the requested revision is older than this and was compacted.")
    ] = 0


class Reached(msgspec.Struct, frozen=True):
    """The current revision."""

    revision: int


ANSWERS: Answers = {
    Txn: Done,
    Grant: Lease,
    Renew: Lease,
    Revoke: Reached,
    Compact: Reached,
    Expire: Reached,
    Trim: Reached,
    Range: Found,
    Changes: Page,
    ShowLease: Lease,
    ListLeases: Leases,
}
"""The response type of each command and query."""
