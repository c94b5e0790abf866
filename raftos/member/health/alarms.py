"""Computes alarms: conditions that need an operator's attention.

| alarm        | raised while                                                                         |
|--------------|--------------------------------------------------------------------------------------|
| `NOSPACE`    | the state has reached its size quota                                                 |
| `SPACE_LOW`  | the state has reached 90 % of its size quota                                         |
| `CORRUPT`    | a member's state or journal is corrupt, or states differ and none has a majority     |
| `DISK_FULL`  | a member's disk has only its reserve left, or cannot be written because it is full   |
| `DISK_LOW`   | a member's disk is close to its reserve                                              |
| `SLOW_DISK`  | a member's journal syncs of 100 ms or more took 3 s of the last 30 s                 |
| `TROUBLE`    | a member reports any other problem                                                   |
| `LAGGING`    | a member has been `lagging_entries` behind for `lagging_after_ms`                    |
| `OVERLOADED` | a member keeps rejecting requests, or delaying them by more than half a second       |
| `CLOCK_SKEW` | a member's wall clock is certainly more than `clock_skew_ms` from most others'       |
| `DOWN`       | a member is recorded as down, and is still unresponsive                              |
| `NO_STARTS`  | three tasks in a row failed to start on a node, which then gets none for a minute    |
| `SUSPENDED`  | a service's owner may no longer run tasks, or a restore has paused scheduling        |
| `NO_SPARE`   | some voters are unreachable, and one more failure would lose the quorum              |
| `NO_QUORUM`  | this member cannot reach a quorum                                                    |
| `DAMAGED`    | a member has damaged chunks that are not repaired yet                                |
| `FEW_COPIES` | a member has been missing assigned chunks for `FEW_COPIES_AFTER_MS`                  |
| `STORE_FULL` | a member has no space for more files                                                 |
| `COLD_TIER`  | a member's cold disk is offline, full or failing                                     |
| `SECRET_KEY` | the store key of the secrets is not wrapped under each cluster secret of a member    |
| `SHARED_UID` | a node runs the tasks of all principals under one uid, and one is not an admin       |

The leader's service controller raises `SERVICE_DOWN` while a service has had no healthy instance for 30 s.
Its trigger controller raises `TRIGGER_FAILED` while a trigger has failed, is stuck or is suspended.
`BACKUP_OVERDUE` is raised while no backup has completed within the maximum age, if one is set.

Any alarm fails `status --check`, so a new condition in which a cluster can still work is a **warning**
instead: see `Member.add_warning_source`, `Machines.warnings` and `notices.py`.

Alarms are not stored in the log: each is active exactly while its cause holds. The member that serves a
status request collects reports and computes the alarms with a pure function. Only LAGGING needs history,
which the leader keeps (`LagTracker`) and shares in its report.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

import msgspec

from raftos.config import Config
from raftos.member.health.reports import Reading, Report, StateComparison
from raftos.rpc.cluster import Alarm
from raftos.state.domains.cluster.backups import backup_status
from raftos.state.domains.files import OLD_BYTES
from raftos.state.space import margin_bytes
from raftos.state.tally import SCHEDULING, STATE_BYTES

NO_SPACE = "NOSPACE"
SPACE_LOW = "SPACE_LOW"
CORRUPT = "CORRUPT"
DISK_FULL = "DISK_FULL"
DISK_LOW = "DISK_LOW"
SLOW_DISK = "SLOW_DISK"
TROUBLE = "TROUBLE"
LAGGING = "LAGGING"
OVERLOADED = "OVERLOADED"
CLOCK_SKEW = "CLOCK_SKEW"
DOWN = "DOWN"
NO_STARTS = "NO_STARTS"
SUSPENDED = "SUSPENDED"
NO_SPARE = "NO_SPARE"
NO_QUORUM = "NO_QUORUM"
DAMAGED = "DAMAGED"
FEW_COPIES = "FEW_COPIES"
STORE_FULL = "STORE_FULL"
COLD_TIER = "COLD_TIER"
SECRET_KEY = "SECRET_KEY"  # noqa: S105 - the name of an alarm
SERVICE_DOWN = "SERVICE_DOWN"
TRIGGER_FAILED = "TRIGGER_FAILED"
SHARED_UID = "SHARED_UID"
BACKUP_OVERDUE = "BACKUP_OVERDUE"
NAMES = (
    NO_SPACE, SPACE_LOW, CORRUPT, DISK_FULL, TROUBLE, LAGGING, CLOCK_SKEW, DOWN, NO_STARTS, NO_SPARE,
    NO_QUORUM, DAMAGED, FEW_COPIES, STORE_FULL, COLD_TIER, SECRET_KEY, SUSPENDED, DISK_LOW, SERVICE_DOWN,
    SHARED_UID, TRIGGER_FAILED, OVERLOADED, SLOW_DISK, BACKUP_OVERDUE,
)  # fmt: skip
NO_ENDPOINT = "NO_ENDPOINT"
NO_LINK = "NO_LINK"
REPAIRED = "REPAIRED"
REPLACED = "REPLACED"
TOKEN_EXPIRING = "TOKEN_EXPIRING"  # noqa: S105 - the name of an alarm
QUOTA_LOW = "QUOTA_LOW"
BACKUP_DAMAGED = "BACKUP_DAMAGED"
UNCONFIRMED_ACCESS = "UNCONFIRMED_ACCESS"
SNAPSHOT_OVERDUE = "SNAPSHOT_OVERDUE"
SECRET_ROTATION = "SECRET_ROTATION"  # noqa: S105
OLD_SECRET = "OLD_SECRET"  # noqa: S105
OLD_CA = "OLD_CA"
OLD_CLIENT = "OLD_CLIENT"
CERTIFICATE = "CERTIFICATE"
RESTARTS = "RESTARTS"
ELECTIONS = "ELECTIONS"
RECEIVER_FAILING = "RECEIVER_FAILING"
RECEIVER_UNSET = "RECEIVER_UNSET"
"""The names of warnings."""
FEW_COPIES_AFTER_MS = 10_000
"""How long a member must be missing chunks before the under-replication alarm is raised.

A slow replica normally catches up sooner.
"""

LEADERLESS = Alarm(
    NO_QUORUM, "this member cannot reach a leader: writes are unavailable; start the other members"
)
"""The NO_QUORUM alarm as a member raises it from its own status, without polling its peers."""
LOW_PERCENT = 90
FULL_DISK = ("No space left", "disk is full")
"""Fragments of the error messages with which the OS and SQLite report a full disk."""


class AlarmInputs(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that alarms are computed from. Members are identified by id."""

    config: Config
    tallies: Mapping[str, int]
    limits: Mapping[str, int]
    names: Mapping[str, str] = {}
    voters: Collection[str] = ()
    readings: Mapping[str, Reading] = {}
    """The reports of the members that responded, by id."""
    clock: str = ""
    """The member whose clock is the reference, unless it is far from the median: normally the leader."""
    down: Collection[str] = ()
    """The ids of the members that the replicated state records as down."""
    lagging: Mapping[str, int] = {}
    failing: Mapping[str, str] = {}
    """Nodes on which tasks fail to start: name -> reason."""
    comparison: StateComparison = StateComparison({}, {})
    wall_ms: int = 0
    backup_ms: int = 0
    """When the newest backup completed."""

    def name(self, member_id: str) -> str:
        return self.names.get(member_id, member_id)

    def running(self) -> set[str]:
        """Return the ids of the members that respond, or have a link to one that does."""
        return set(self.readings).union(*(report.linked for _, report in self.reports()))

    def may_be_gone(self, member_id: str) -> bool:
        """Return whether a leader and a majority respond, and none of them has a link to the member."""
        has_leader = any(report.leader_id in self.readings for _, report in self.reports())
        has_majority = 2 * len(self.readings.keys() & set(self.voters)) > len(self.voters)
        return has_leader and has_majority and member_id not in self.running()

    def reports(self) -> Iterator[tuple[str, Report]]:
        """Return (member name, report) pairs, sorted by name."""
        found = [(self.name(member_id), reading.report) for member_id, reading in self.readings.items()]
        return iter(sorted(found, key=lambda pair: pair[0]))


def raised(inputs: AlarmInputs) -> list[Alarm]:
    """Return all active alarms, the most severe kinds first."""
    return [alarm for rule in RULES for alarm in rule(inputs)]


def job_warnings(node: str, jobs: tuple[str, ...]) -> list[Alarm]:
    """Return a warning for each of a node's failing background jobs."""
    text = "the background job {!r} keeps failing; the node's log has the error"
    return [Alarm("JOB_FAILING", text.format(name), node) for name in jobs]


def warnings(inputs: AlarmInputs) -> list[Alarm]:
    """Return the conditions that do not fail a health check. Equal ones from several members appear once."""
    found = [each for _, report in inputs.reports() for each in (*report.warnings, *report.machines.warnings)]
    return list(dict.fromkeys([*found, *_cut_links(inputs), *_unset_receivers(inputs)]))


def _unset_receivers(inputs: AlarmInputs) -> Iterable[Alarm]:
    """Yield a warning for each member that lacks a receiver which another member has."""
    used = {setting for _, report in inputs.reports() for setting in report.receivers}
    for name, report in inputs.reports():
        for setting in sorted(used.difference(report.receivers)):
            problem = f"it has no {setting}, so nothing is sent there while it leads"
            yield Alarm(RECEIVER_UNSET, f"{problem}; set it on every member", name)


def _cut_links(inputs: AlarmInputs) -> Iterable[Alarm]:
    """Yield a warning for each pair of running members that have no link."""
    running = inputs.running()
    for name, report in inputs.reports():
        for peer in sorted(running.intersection(report.unlinked)):
            pair = " and ".join(sorted((name, inputs.name(peer))))
            yield Alarm(NO_LINK, f"{pair} are running, but not connected; check the network between them")


def _corrupt(inputs: AlarmInputs) -> Iterable[Alarm]:
    """Yield CORRUPT for damaged members, and for states that differ."""
    for name, report in inputs.reports():
        if report.lost is not None:
            yield Alarm(CORRUPT, report.lost, name)
        elif report.journal_damage:
            yield Alarm(CORRUPT, report.journal_damage, name)
    for member_id, verdict in inputs.comparison.wrong.items():
        name = inputs.name(member_id)
        yield Alarm(
            CORRUPT, f"the state of {name} differs from the majority's at entry {verdict.index}", name
        )
    suspects = inputs.comparison.suspects
    if suspects:
        names = " and ".join(sorted(map(inputs.name, suspects)))
        yield Alarm(
            CORRUPT,
            f"{names} have different states at entry {min(suspects.values())}, and no state has a majority. "
            "Each checks itself, and none is overwritten. If this persists, stop writing, compare them with "
            "a backup, and let the wrong ones rejoin; see 'Repair a member' in the manual",
        )


def _own_trouble(inputs: AlarmInputs) -> Iterable[Alarm]:
    """Yield TROUBLE or DISK_FULL for each problem that a member reports itself."""
    for name, report in inputs.reports():
        if report.trouble and report.lost is None:
            full = any(words in report.trouble for words in FULL_DISK)
            needs_help = full and "free some space" not in report.trouble
            advice = "; free some space there, and it resumes automatically" if needs_help else ""
            yield Alarm(DISK_FULL if full else TROUBLE, f"{report.trouble}{advice}", name)
        if report.scan_problem and report.lost is None:
            yield Alarm(TROUBLE, f"its state could not be checked: {report.scan_problem}", name)
        if report.restore_problem:
            yield Alarm(
                TROUBLE, f"the restore is not finished, and is retried: {report.restore_problem}", name
            )


def _disks(inputs: AlarmInputs) -> Iterable[Alarm]:
    """Yield DISK_FULL or DISK_LOW for each member that is short of disk space."""
    for name, report in inputs.reports():
        disk = report.disk
        store = report.store
        if disk is None or any(words in (report.trouble or "") for words in FULL_DISK):
            continue
        usage = f"its disk has {disk.free_bytes >> 20} of {disk.capacity_bytes >> 20} MiB free"
        remedy = "delete data, run `raftos fs purge` and `raftos node compact`, or enlarge the disk"
        if disk.is_full:
            reserve = f"less than the {disk.reserve_bytes >> 20} MiB reserved for deletes and backups"
            yield Alarm(DISK_FULL, f"{usage}, {reserve}; {remedy}", name)
        elif disk.is_low:
            yield Alarm(DISK_LOW, f"{usage}, and will soon take no more data; {remedy}", name)
        elif store and store.free_bytes < margin_bytes(disk.capacity_bytes):
            yield Alarm(
                DISK_LOW, f"it has room for {store.free_bytes >> 20} MiB more of files; {remedy}", name
            )


def _slow_disks(inputs: AlarmInputs) -> Iterable[Alarm]:
    for name, report in inputs.reports():
        if report.slow_sync_ms:
            remedy = "move other work off that disk, or give the data directory a faster one"
            yield Alarm(SLOW_DISK, f"its disk takes up to {report.slow_sync_ms} ms to sync; {remedy}", name)


def _space(inputs: AlarmInputs) -> Iterable[Alarm]:
    """Yield NOSPACE or SPACE_LOW if the state has reached or nears its size quota."""
    used_bytes = inputs.tallies[STATE_BYTES]
    limit = inputs.limits[STATE_BYTES]
    holds = f"the state holds {used_bytes} bytes of the {limit} that the quota `{STATE_BYTES}` allows"
    advice = "delete something, or raise the quota (`raftos quota ls`)"
    if used_bytes >= limit:
        yield Alarm(NO_SPACE, f"{holds}: only reads and deletes are served; {advice}")
    elif used_bytes * 100 >= limit * LOW_PERCENT:
        yield Alarm(SPACE_LOW, f"{holds}: soon only reads and deletes will be served; {advice}")


def _quorum(inputs: AlarmInputs) -> Iterable[Alarm]:
    """Yield NO_QUORUM or NO_SPARE if too few voters respond."""
    voters = len(inputs.voters)
    reached = sum(voter in inputs.readings for voter in inputs.voters)
    majority = voters // 2 + 1
    if reached < majority:
        message = (
            f"{reached} of {voters} voters can be reached from {inputs.config.name}, and a quorum needs "
            f"{majority}: writes are unavailable there"
        )
        yield Alarm(NO_QUORUM, f"{message}; start the others, or check the network")
    elif reached == majority < voters:
        message = f"{reached} of {voters} voters can be reached: one more failure stops all writes"
        missing = sorted((each for each in inputs.voters if each not in inputs.readings), key=inputs.name)
        remedy = "if they are running, check the network"
        if inputs.may_be_gone(missing[0]):
            remedy = f"if a host is gone, add another and run `raftos node remove {inputs.name(missing[0])}`"
        yield Alarm(NO_SPARE, f"{message}; start {' and '.join(map(inputs.name, missing))}; {remedy}")


def _down(inputs: AlarmInputs) -> Iterable[Alarm]:
    """Yield DOWN for each member that is recorded as down and does not respond."""
    for member_id in sorted(set(inputs.down) - inputs.readings.keys(), key=inputs.name):
        remedy = "remove it from the cluster" if inputs.may_be_gone(member_id) else "check the network"
        yield Alarm(DOWN, f"the member is not responding; start it, or {remedy}", inputs.name(member_id))


def _starts(inputs: AlarmInputs) -> Iterable[Alarm]:
    """Yield the alarms about tasks that cannot start: NO_STARTS, SUSPENDED and the scheduler's."""
    for name, reason in sorted(inputs.failing.items()):
        message = "tasks fail to start on this node, so it is assigned none for a minute"
        yield Alarm(NO_STARTS, f"{message}: {reason}" if reason else message, name)
    for _, report in inputs.reports():
        yield from report.machines.alarms
    if inputs.limits.get(SCHEDULING) == 0:
        yield Alarm(
            SUSPENDED,
            "a restore has paused all tasks, triggers and services; finish it, or run "
            f"`raftos quota set {SCHEDULING} 1`",
        )


def _lagging(inputs: AlarmInputs) -> Iterable[Alarm]:
    after_s = inputs.config.lagging_after_ms / 1000
    for member_id, behind in sorted(inputs.lagging.items()):
        message = f"the member is {behind} entries behind, and has been for at least {after_s:g} s"
        yield Alarm(LAGGING, f"{message}; check its disk and load", inputs.name(member_id))


def _overload(inputs: AlarmInputs) -> Iterable[Alarm]:
    for name, report in inputs.reports():
        if report.is_overloaded:
            message = "it gets more requests than it can serve, so they wait or are rejected"
            yield Alarm(
                OVERLOADED, f"{message}; slow down the busiest clients, which `raftos doctor` names", name
            )


def _clocks(inputs: AlarmInputs) -> Iterable[Alarm]:
    """Yield CLOCK_SKEW for each member whose wall clock is far from the reference clock."""
    readings = inputs.readings
    if inputs.clock not in readings:
        return

    def differs(one: str, other: str) -> bool:
        doubt_ms = readings[one].doubt_ms + readings[other].doubt_ms
        return abs(readings[one].ahead_ms - readings[other].ahead_ms) - doubt_ms > inputs.config.clock_skew_ms

    ordered = sorted(readings, key=lambda each: readings[each].ahead_ms)
    medians = ordered[(len(ordered) - 1) // 2], ordered[len(ordered) // 2]
    reference = medians[0] if all(differs(inputs.clock, each) for each in medians) else inputs.clock
    for member_id, reading in sorted(readings.items()):
        if differs(member_id, reference):
            skew_ms = reading.ahead_ms - readings[reference].ahead_ms
            direction = "ahead of" if skew_ms > 0 else "behind"
            yield Alarm(
                CLOCK_SKEW,
                f"its clock is about {abs(skew_ms)} ms {direction} that of {inputs.name(reference)}; "
                "synchronize the clocks of the machines",
                inputs.name(member_id),
            )


def _files(inputs: AlarmInputs) -> Iterable[Alarm]:
    """Yield DAMAGED, FEW_COPIES and STORE_FULL from the members' chunk store reports."""
    stores = [(name, report.store) for name, report in inputs.reports() if report.store]
    for name, store in stores:
        if store.damaged:
            yield Alarm(
                DAMAGED,
                f"{store.damaged} chunks are damaged on its disk and are being repaired from other "
                "replicas; `raftos fs fsck` reports any that have none; if this recurs, replace the disk",
                name,
            )
    for name, store in stores:
        if store.lacking and store.lacking_ms >= FEW_COPIES_AFTER_MS:
            yield Alarm(
                FEW_COPIES,
                f"at least {sum(store.lacking.values())} chunks are waiting to be replicated to it; "
                "`raftos fs fsck` reports any that are lost",
                name,
            )
    for name, store in stores:
        if store.is_full:
            hours = math.ceil((store.spared_until_s - inputs.wall_ms / 1000) / 3600)
            spared = f"; after its restore or rejoin, it frees only purged files for another {hours} h"
            yield Alarm(
                STORE_FULL,
                f"it has no space for more files; free some space, or add a member. {_old_bytes(inputs)} "
                "bytes are used by deleted files and old versions (`raftos fs purge`)"
                + (spared if store.spared_until_s else ""),
                name,
            )


def _cold_tier(inputs: AlarmInputs) -> Iterable[Alarm]:
    for name, report in inputs.reports():
        if report.store and report.store.tiers and report.store.tiers.problem:
            yield Alarm(COLD_TIER, report.store.tiers.problem, name)


def _secret_key(inputs: AlarmInputs) -> Iterable[Alarm]:
    for name, report in inputs.reports():
        if report.secret_key:
            yield Alarm(SECRET_KEY, report.secret_key, name)


def _backups(inputs: AlarmInputs) -> Iterable[Alarm]:
    """Yield BACKUP_OVERDUE if the newest backup exceeds the maximum age."""
    backup = backup_status(inputs.tallies)
    if backup.max_age_ms and inputs.wall_ms - inputs.backup_ms > backup.max_age_ms:
        remedy = "see `raftos backup status`, and check the job that runs `raftos backup create`"
        yield Alarm(BACKUP_OVERDUE, f"no backup has completed within the maximum age; {remedy}")


def _old_bytes(inputs: AlarmInputs) -> int:
    """Return the bytes that deleted files and old versions use."""
    return inputs.tallies.get(OLD_BYTES, 0)


RULES: tuple[Callable[[AlarmInputs], Iterable[Alarm]], ...] = (
    _corrupt,
    _quorum,
    _space,
    _own_trouble,
    _disks,
    _down,
    _starts,
    _slow_disks,
    _lagging,
    _overload,
    _clocks,
    _files,
    _cold_tier,
    _secret_key,
    _backups,
)


class LagTracker:
    """Tracks on the leader the members' latest health reports, and how long each member has lagged.

    `now_s` must be monotonic.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self._behind_since_s: dict[str, float] = {}
        self.readings: Mapping[str, Reading] = {}
        self._applied: dict[str, int] = {}
        self.behind: dict[str, int] = {}
        """The committed entries that each member had not applied when it last responded, by id."""
        self.lagging: dict[str, int] = {}
        """Members that have lagged for at least `lagging_after_ms`: id -> entries behind."""

    def note(self, readings: Mapping[str, Reading], now_s: float, belong: Collection[str]) -> None:
        """Record one round of reports. A member that did not respond keeps its lag timer.

        Members that are not in `belong`, the current membership, are dropped.
        """
        self.readings = readings
        for gone in self._behind_since_s.keys() - set(belong):
            del self._behind_since_s[gone]
            self.lagging.pop(gone, None)
        commit = max((reading.report.commit_index for reading in readings.values()), default=0)
        for member_id, reading in readings.items():
            self._applied[member_id] = reading.report.applied_index
            behind = commit - reading.report.applied_index
            self._note_one(member_id, behind, now_s)
        self._applied = {each: index for each, index in self._applied.items() if each in belong}
        self.behind = {each: max(0, commit - index) for each, index in self._applied.items()}

    def _note_one(self, member_id: str, behind: int, now_s: float) -> None:
        """Start or reset one member's lag timer, and mark it as lagging once that has run out."""
        if behind <= self._config.lagging_entries:
            self._behind_since_s.pop(member_id, None)
            self.lagging.pop(member_id, None)
            return
        since_s = self._behind_since_s.setdefault(member_id, now_s)
        if (now_s - since_s) * 1000 >= self._config.lagging_after_ms:
            self.lagging[member_id] = behind

    def forget(self) -> None:
        """Reset the tracker, so that this member has no stale lag data if it becomes leader again."""
        self._behind_since_s.clear()
        self._applied.clear()
        self.behind.clear()
        self.lagging.clear()
        self.readings = {}
