"""What members say of themselves and of each other.

A **report** is what one member tells a peer that asks; a field that a later version adds has a default. What
`/v1/status` shows is made of reports.

`judge` compares states. Every report carries **stamps**, (log index, state hash) at indexes that all members
note alike, so that two members under load are compared at an index that both have passed. Its **digests**
of the stored rows are compared in the same way:

| at one index                                     | verdict                                              |
|--------------------------------------------------|------------------------------------------------------|
| all hashes are equal                             | -                                                    |
| a majority of the voters has one, somebody not   | who has another is **wrong**: its state is corrupt   |
| no majority has the same                         | all of them are **suspect**: nobody knows who is right |
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping

import msgspec

from raftos.consensus.base import Role
from raftos.rpc.chunks import StoreReport
from raftos.rpc.cluster import Alarm, LoadForecast, StateHash
from raftos.state.space import DiskSpace


class Machines(msgspec.Struct, frozen=True):
    """What the leader knows of machines that run tasks, and is in no log."""

    loads: dict[str, dict[str, int | float]] = {}
    """Of those that are no members, by the agent's id: named as in the load of a member."""
    failing: dict[str, str] = {}
    """Those on which nothing starts, by name, each with the reason."""
    alarms: tuple[Alarm, ...] = ()
    """Those of the scheduler."""
    forecasts: dict[str, LoadForecast] = {}
    """By the node's name."""


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """What a member says of itself when a peer asks."""

    role: Role
    leader_id: str | None
    term: int
    commit_index: int
    applied_index: int
    synced_index: int
    version: str
    load: dict[str, int | float]
    trouble: str | None
    state_hash: StateHash
    level: int
    """The feature level of its version."""
    lost: str | None
    """Why its state is not to be trusted, if so."""
    wall_ms: int
    """Its wall clock."""
    stamps: list[tuple[int, bytes]]
    lagging: dict[str, int]
    """On the leader: who has been far behind for long, and by how many entries."""
    store: StoreReport | None = None
    """The chunks it keeps, if it keeps any."""
    machines: Machines = Machines()
    """On the leader."""
    secret_key: str | None = None
    """What is wrong with the store key of the secrets, if anything."""
    digests: list[tuple[int, bytes]] = []
    """Log indexes, each with the digest of the rows there (`content_check.py`)."""
    scan_problem: str | None = None
    """Why the last scan could not be completed."""
    disk: DiskSpace | None = None
    restore_problem: str | None = None
    """Why `start --restore-from` has not restored the file contents yet."""


encode_report = msgspec.msgpack.Encoder().encode
decode_report = msgspec.msgpack.Decoder(Report).decode


class Reading(msgspec.Struct, frozen=True):
    """A report, and what the way it took says of the clock of its sender."""

    report: Report
    ahead_ms: int = 0
    """How far the sender's wall clock is ahead of the reader's, if both ways took equally long."""
    doubt_ms: int = 0
    """By how much that may be wrong: half of the round trip."""


class Verdict(msgspec.Struct, frozen=True):
    """A member's state is wrong: at `index` a majority has the hash `right`, and it has another."""

    index: int
    right: bytes
    is_digest: bool = False
    """Whether `right` is a digest of the rows instead of the rolling hash."""


encode_verdict = msgspec.msgpack.Encoder().encode
decode_verdict = msgspec.msgpack.Decoder(Verdict).decode


class Judgement(msgspec.Struct, frozen=True):
    """By member id; empty as long as all is well."""

    wrong: dict[str, Verdict]
    suspects: dict[str, int]
    """With the first index at which they differ."""


def judge(reports: Mapping[str, Report], voters: Collection[str]) -> Judgement:
    """Compare all members at every index that two of them report; those already found out are left aside."""
    trusted = {member_id: report for member_id, report in reports.items() if report.lost is None}
    by_hash = _compare({each: _stamps(report) for each, report in trusted.items()}, voters, is_digest=False)
    by_rows = _compare(
        {each: dict(report.digests) for each, report in trusted.items()}, voters, is_digest=True
    )
    return Judgement(by_rows.wrong | by_hash.wrong, by_rows.suspects | by_hash.suspects)


def _compare(
    stamps: Mapping[str, Mapping[int, bytes]], voters: Collection[str], *, is_digest: bool
) -> Judgement:
    wrong: dict[str, Verdict] = {}
    for index, sides in _differences(stamps):
        right = _majority(sides, voters)
        if right is not None:
            for member_id in _others(sides, right):
                wrong.setdefault(member_id, Verdict(index, right, is_digest))
    rest = {member_id: noted for member_id, noted in stamps.items() if member_id not in wrong}
    suspects: dict[str, int] = {}
    for index, sides in _differences(rest):
        for member_id in _others(sides, None):
            suspects.setdefault(member_id, index)
    return Judgement(wrong, suspects)


def _stamps(report: Report) -> dict[int, bytes]:
    latest = report.state_hash
    return {**dict(report.stamps), latest.index: bytes.fromhex(latest.hash)}


def _differences(stamps: Mapping[str, Mapping[int, bytes]]) -> Iterator[tuple[int, dict[bytes, list[str]]]]:
    """Each index at which not all are of one opinion, with the sides; the earliest first."""
    sides: defaultdict[int, defaultdict[bytes, list[str]]] = defaultdict(lambda: defaultdict(list))
    for member_id, noted in stamps.items():
        for index, state_hash in noted.items():
            sides[index][state_hash].append(member_id)
    for index in sorted(sides):
        if len(sides[index]) > 1:
            yield index, sides[index]


def _majority(sides: Mapping[bytes, list[str]], voters: Collection[str]) -> bytes | None:
    for state_hash, member_ids in sides.items():
        if 2 * sum(member_id in voters for member_id in member_ids) > len(voters):
            return state_hash
    return None


def _others(sides: Mapping[bytes, list[str]], right: bytes | None) -> list[str]:
    return [
        member_id for state_hash, members in sides.items() if state_hash != right for member_id in members
    ]
