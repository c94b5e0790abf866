"""What an operator has to do something about: a pure function of what is known, and one memory.

| alarm       | raised while                                                                          |
|-------------|---------------------------------------------------------------------------------------|
| `NOSPACE`   | the state holds as much as its quota allows                                           |
| `SPACE_LOW` | it holds 90 % of that                                                                 |
| `CORRUPT`   | a member's state is not to be trusted; or members differ and no majority says who errs |
| `DISK_FULL` | a member's disk has only its reserve left, or cannot be written because it is full    |
| `DISK_LOW`  | a member's disk is close to its reserve                                               |
| `TROUBLE`   | a member says of itself that something else is wrong                                  |
| `LAGGING`   | a member has been `lagging_entries` behind for `lagging_after_ms`                     |
| `CLOCK_SKEW`| a member's wall clock differs from the leader's by more than `clock_skew_ms`, for sure |
| `DOWN`      | the cluster agreed that a member is down, and it is still silent                      |
| `NO_STARTS` | three tasks in a row could not be started on a machine; it gets none for a minute     |
| `SUSPENDED` | a service's owner may no longer run tasks, or a restore has paused scheduling         |
| `NO_SPARE`  | voters are out of reach, and one more failure would leave no majority                 |
| `NO_QUORUM` | there is no majority to be reached from here                                          |
| `DAMAGED`   | chunks of files were found damaged on a member's disk and are not replaced yet        |
| `FEW_COPIES`| a member has lacked chunks that it is to hold for `FEW_COPIES_AFTER_MS`               |
| `STORE_FULL`| a member has no room for more files                                                   |
| `COLD_TIER` | a member's cold disk is offline, full or failing                                      |
| `SECRET_KEY`| the store key of the secrets is not wrapped under each cluster secret of a member     |

Nothing is agreed through the log here, raised or taken back: an alarm is true while its reason is. Whoever
is asked gathers reports and computes them anew. Only LAGGING needs to remember; the leader does (`Heard`),
and its report tells the others.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

import msgspec

from raftos.config import Config
from raftos.member.health.reports import Judgement, Reading, Report
from raftos.rpc.cluster import Alarm
from raftos.state.domains.files import CHUNK_BYTES, OLD_BYTES
from raftos.state.space import margin_bytes
from raftos.state.tally import SCHEDULING, STATE_BYTES

NO_SPACE = "NOSPACE"
SPACE_LOW = "SPACE_LOW"
CORRUPT = "CORRUPT"
DISK_FULL = "DISK_FULL"
DISK_LOW = "DISK_LOW"
TROUBLE = "TROUBLE"
LAGGING = "LAGGING"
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
NAMES = (
    NO_SPACE, SPACE_LOW, CORRUPT, DISK_FULL, TROUBLE, LAGGING, CLOCK_SKEW, DOWN, NO_STARTS, NO_SPARE,
    NO_QUORUM, DAMAGED, FEW_COPIES, STORE_FULL, COLD_TIER, SECRET_KEY, SUSPENDED, DISK_LOW,
)  # fmt: skip
FEW_COPIES_AFTER_MS = 10_000
"""A copy that comes later than the others is fetched within a moment, and worth no alarm."""

LEADERLESS = Alarm(
    NO_QUORUM, "this member cannot reach a leader: writes are unavailable; start the other members"
)
"""The same as one member knows it that asks nobody."""
LOW_PERCENT = 90
FULL_DISK = ("No space left", "disk is full")
"""How a full disk is called by the system, and by SQLite."""


class AlarmInputs(msgspec.Struct, frozen=True, kw_only=True):
    """All that alarms are made of. Members are named by their ids."""

    config: Config
    tallies: Mapping[str, int]
    limits: Mapping[str, int]
    names: Mapping[str, str] = {}
    voters: Collection[str] = ()
    readings: Mapping[str, Reading] = {}
    """Of those that answered."""
    clock: str = ""
    """By whose clock the others are judged: the leader's, where it answered."""
    down: Collection[str] = ()
    """Those that the cluster agreed are down."""
    lagging: Mapping[str, int] = {}
    failing: Mapping[str, str] = {}
    """Machines on which nothing starts, by name, each with the reason."""
    judgement: Judgement = Judgement({}, {})

    def name(self, member_id: str) -> str:
        return self.names.get(member_id, member_id)

    def reports(self) -> Iterator[tuple[str, Report]]:
        """With the names, by name."""
        found = [(self.name(member_id), reading.report) for member_id, reading in self.readings.items()]
        return iter(sorted(found, key=lambda pair: pair[0]))


def raised(picture: AlarmInputs) -> list[Alarm]:
    """Every alarm there is reason for, the gravest kinds first."""
    return [alarm for rule in RULES for alarm in rule(picture)]


def _corrupt(picture: AlarmInputs) -> Iterable[Alarm]:
    for name, report in picture.reports():
        if report.lost is not None:
            yield Alarm(CORRUPT, report.lost, name)
    for member_id, verdict in picture.judgement.wrong.items():
        name = picture.name(member_id)
        yield Alarm(
            CORRUPT, f"the state of {name} differs from the majority's at entry {verdict.index}", name
        )
    suspects = picture.judgement.suspects
    if suspects:
        names = " and ".join(sorted(map(picture.name, suspects)))
        yield Alarm(
            CORRUPT,
            f"{names} have different states at entry {min(suspects.values())}, and no state has a majority: "
            "stop writing, and compare them with a backup",
        )


def _own_trouble(picture: AlarmInputs) -> Iterable[Alarm]:
    for name, report in picture.reports():
        if report.trouble and report.lost is None:
            full = any(words in report.trouble for words in FULL_DISK)
            needs_help = full and "free some space" not in report.trouble
            help_is = "; free some space there, and it resumes automatically" if needs_help else ""
            yield Alarm(DISK_FULL if full else TROUBLE, f"{report.trouble}{help_is}", name)
        if report.scan_problem and report.lost is None:
            yield Alarm(TROUBLE, f"its state could not be checked: {report.scan_problem}", name)
        if report.restore_problem:
            yield Alarm(
                TROUBLE, f"the restore is not finished, and is retried: {report.restore_problem}", name
            )


def _disks(picture: AlarmInputs) -> Iterable[Alarm]:
    for name, report in picture.reports():
        disk, store = report.disk, report.store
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


def _space(picture: AlarmInputs) -> Iterable[Alarm]:
    kept, limit = picture.tallies[STATE_BYTES], picture.limits[STATE_BYTES]
    holds = f"the state holds {kept} bytes of the {limit} that the quota `{STATE_BYTES}` allows"
    help_is = "delete something, or raise the quota (`raftos quota ls`)"
    if kept >= limit:
        yield Alarm(NO_SPACE, f"{holds}: only reads and deletes are served; {help_is}")
    elif kept * 100 >= limit * LOW_PERCENT:
        yield Alarm(SPACE_LOW, f"{holds}: soon only reads and deletes will be served; {help_is}")


def _quorum(picture: AlarmInputs) -> Iterable[Alarm]:
    voters = len(picture.voters)
    reached = sum(voter in picture.readings for voter in picture.voters)
    majority = voters // 2 + 1
    if reached < majority:
        sentence = (
            f"{reached} of {voters} voters can be reached, and a quorum needs {majority}: writes are "
            "unavailable"
        )
        yield Alarm(NO_QUORUM, f"{sentence}; start the others")
    elif reached == majority < voters:
        sentence = f"{reached} of {voters} voters can be reached: one more failure stops all writes"
        yield Alarm(NO_SPARE, f"{sentence}; start the others, or replace them")


def _down(picture: AlarmInputs) -> Iterable[Alarm]:
    for name in sorted(picture.name(each) for each in picture.down if each not in picture.readings):
        yield Alarm(DOWN, "the member is not responding; start it, or remove it from the cluster", name)


def _starts(picture: AlarmInputs) -> Iterable[Alarm]:
    for name, reason in sorted(picture.failing.items()):
        sentence = "tasks fail to start on this node, so it is assigned none for a minute"
        yield Alarm(NO_STARTS, f"{sentence}: {reason}" if reason else sentence, name)
    for _, report in picture.reports():
        yield from report.machines.alarms
    if picture.limits.get(SCHEDULING) == 0:
        yield Alarm(
            SUSPENDED,
            "a restore has paused all tasks, triggers and services; finish it, or run "
            f"`raftos quota set {SCHEDULING} 1`",
        )


def _lagging(picture: AlarmInputs) -> Iterable[Alarm]:
    after_s = picture.config.lagging_after_ms / 1000
    for member_id, behind in sorted(picture.lagging.items()):
        sentence = f"the member is {behind} entries behind, and has been for at least {after_s:g} s"
        yield Alarm(LAGGING, f"{sentence}; check its disk and load", picture.name(member_id))


def _clocks(picture: AlarmInputs) -> Iterable[Alarm]:
    reference = picture.readings.get(picture.clock)
    if reference is None:
        return
    for member_id, reading in sorted(picture.readings.items()):
        apart = reading.ahead_ms - reference.ahead_ms
        sure = abs(apart) - reading.doubt_ms - reference.doubt_ms
        if member_id != picture.clock and sure > picture.config.clock_skew_ms:
            direction = "ahead of" if apart > 0 else "behind"
            yield Alarm(
                CLOCK_SKEW,
                f"its clock is about {abs(apart)} ms {direction} that of {picture.name(picture.clock)}; "
                "synchronize the clocks of the machines",
                picture.name(member_id),
            )


def _files(picture: AlarmInputs) -> Iterable[Alarm]:
    stores = [(name, report.store) for name, report in picture.reports() if report.store]
    for name, store in stores:
        if store.damaged:
            yield Alarm(
                DAMAGED,
                f"{store.damaged} chunks are damaged on its disk and are being repaired from other "
                "replicas; if this recurs, replace the disk",
                name,
            )
    for name, store in stores:
        if store.lacking and store.lacking_ms >= FEW_COPIES_AFTER_MS:
            yield Alarm(
                FEW_COPIES,
                f"{sum(store.lacking.values())} chunks are waiting to be replicated to it; `raftos fs fsck` "
                "reports any that are lost",
                name,
            )
    for name, store in stores:
        if store.capacity_bytes and store.free_bytes < CHUNK_BYTES:
            yield Alarm(
                STORE_FULL,
                f"it has no space for more files; free some space, or add a member. {_old(picture)} bytes "
                "are used by deleted files and old versions (`raftos fs purge`)",
                name,
            )


def _cold_tier(picture: AlarmInputs) -> Iterable[Alarm]:
    for name, report in picture.reports():
        if report.store and report.store.tiers and report.store.tiers.problem:
            yield Alarm(COLD_TIER, report.store.tiers.problem, name)


def _secret_key(picture: AlarmInputs) -> Iterable[Alarm]:
    for name, report in picture.reports():
        if report.secret_key:
            yield Alarm(SECRET_KEY, report.secret_key, name)


def _old(picture: AlarmInputs) -> int:
    return picture.tallies.get(OLD_BYTES, 0)


RULES: tuple[Callable[[AlarmInputs], Iterable[Alarm]], ...] = (
    _corrupt,
    _quorum,
    _space,
    _own_trouble,
    _disks,
    _down,
    _starts,
    _lagging,
    _clocks,
    _files,
    _cold_tier,
    _secret_key,
)


class Heard:
    """What a leader heard last, and since when members have been behind. `now_s` only goes forward."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._behind_since_s: dict[str, float] = {}
        self.readings: Mapping[str, Reading] = {}
        self.lagging: dict[str, int] = {}
        """Who has been behind for long, and by how much."""

    def note(self, readings: Mapping[str, Reading], now_s: float, belong: Collection[str]) -> None:
        """One round of reports. Who did not answer keeps the time since which it has been behind.

        Who does not `belong` to the cluster any more is forgotten.
        """
        self.readings = readings
        for gone in self._behind_since_s.keys() - set(belong):
            del self._behind_since_s[gone]
            self.lagging.pop(gone, None)
        commit = max((reading.report.commit_index for reading in readings.values()), default=0)
        for member_id, reading in readings.items():
            behind = commit - reading.report.applied_index
            self._note_one(member_id, behind, now_s)

    def _note_one(self, member_id: str, behind: int, now_s: float) -> None:
        if behind <= self._config.lagging_entries:
            self._behind_since_s.pop(member_id, None)
            self.lagging.pop(member_id, None)
            return
        since_s = self._behind_since_s.setdefault(member_id, now_s)
        if (now_s - since_s) * 1000 >= self._config.lagging_after_ms:
            self.lagging[member_id] = behind

    def forget(self) -> None:
        """A new leader begins without an opinion."""
        self._behind_since_s.clear()
        self.lagging.clear()
        self.readings = {}
