"""The feature level that the whole cluster has enabled (`raftos/levels.py`).

A cluster starts at the level of the first member that registers. The leader proposes `cluster.enable` as soon
as every member of the Raft configuration has registered a higher level. The command lists those members, and
their levels are checked again when it is applied, so that a stale proposal cannot enable a level that a newly
joined member does not support.

| enabled level | cluster.enable                                                                  |
|---------------|---------------------------------------------------------------------------------|
| not lower     | `conflict`: levels never go down                                                |
| lower         | raised; `not_enabled` if a listed or live member supports only a lower level    |

A member that reaches an entry enabling a level it does not support has been downgraded. It stops at that
entry and reports the error.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import BACKUP_DAMAGE_SINCE, BACKUP_RECORD_SINCE
from raftos.state.command import MAX_ROWS, Answers, Command, Event, Query, described
from raftos.state.compat.messages import reworded
from raftos.state.limits import check_name, check_number

MAX_LEVEL = 1_000_000
MAX_ID_BYTES = 256
MAX_BACKUP_AGE_MS = 3_650 * 86_400_000
MAX_NAMED = 5
"""The maximum number of members named in the error when members with older versions prevent enabling a
feature level.
"""


# The command that raises the cluster's feature level


class Enable(Command, frozen=True, tag="cluster.enable"):
    """Enable a feature level; this cannot be undone.

    The leader proposes it once every member runs a version that supports the level. Rejected with
    `not_enabled` when one does not, and with `conflict` when the level is enabled already.
    """

    internal: ClassVar[bool] = True

    level: Annotated[int, described("The level to enable.", minimum=1, maximum=MAX_LEVEL)]
    members: Annotated[
        tuple[str, ...],
        described("The ids of all members of the configuration.", minItems=1, maxItems=MAX_ROWS),
    ]

    def validate(self) -> None:
        check_number("level", self.level, 1, MAX_LEVEL)
        if not 1 <= len(self.members) <= MAX_ROWS:
            raise InvalidInput(
                reworded(
                    "enable_members",
                    "list every member of the Raft configuration, from 1 to {limit}",
                    limit=MAX_ROWS,
                )
            )
        for member_id in self.members:
            check_name("id", member_id, MAX_ID_BYTES)


# The query that reads the cluster's feature level


class Show(Query, frozen=True, tag="cluster.show"):
    """The enabled feature level."""

    point: ClassVar[bool] = True


# The response and the event that report the cluster's feature level


class Level(msgspec.Struct, frozen=True):
    """The feature level that is enabled."""

    level: int


class LevelEnabled(Event, frozen=True, tag="cluster.enabled"):
    """A feature level was enabled."""

    name: Annotated[str, described("Always `cluster.level`.")]
    level: Annotated[int, described("The new level.")]


class HistoryResumed(Event, frozen=True, tag="cluster.resumed"):
    """A restore or a recovery continued the history, and discarded its later revisions."""

    name: Annotated[str, described("`restore` or `recovery`.")]
    after: Annotated[int, described("The last revision that was kept.")]


# The record of backups


class RecordBackup(Command, frozen=True, tag="cluster.record_backup"):
    """Record that a backup is complete; `raftos backup create` sends this.

    It has no effect unless the backup holds a later revision than the recorded one.
    """

    since: ClassVar[int] = BACKUP_RECORD_SINCE
    revision: Annotated[int, described("The revision of the state in the backup.", minimum=0)]

    def validate(self) -> None:
        check_number("revision", self.revision, 0)


class RecordBackupDamage(Command, frozen=True, tag="cluster.record_backup_damage"):
    """Raise or end the warning BACKUP_DAMAGED; the `raftos backup` commands send this."""

    since: ClassVar[int] = BACKUP_DAMAGE_SINCE
    repaired: Annotated[bool, described("Whether the damage is gone.")] = False


class SetBackupMaxAge(Command, frozen=True, tag="cluster.set_backup_max_age"):
    """Raise the alarm BACKUP_OVERDUE whenever no backup has completed for this long."""

    since: ClassVar[int] = BACKUP_RECORD_SINCE
    max_age_ms: Annotated[int, described("0 turns the alarm off.", minimum=0, maximum=MAX_BACKUP_AGE_MS)]

    def validate(self) -> None:
        check_number("max_age_ms", self.max_age_ms, 0, MAX_BACKUP_AGE_MS)


class ShowBackup(Query, frozen=True, tag="cluster.backup"):
    """The newest completed backup, and the maximum age."""

    min_level: ClassVar[int] = BACKUP_RECORD_SINCE


class BackupStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """When the newest backup completed (Unix time), its revision, and the maximum age; null for none."""

    completed_ms: int | None
    revision: int | None
    max_age_ms: int | None
    damage_ms: Annotated[int | None, described("When damage in a target was last found or repaired.")] = None
    damaged: Annotated[bool, described("Whether that damage remains.")] = False
    restored_from: Annotated[
        str | None, described("Only in the query's response: the cluster that this one was restored from.")
    ] = None
    restored_revision: Annotated[
        int | None, described("With `restored_from`: that cluster's revision in the restored state.")
    ] = None


ANSWERS: Answers = {
    Enable: Level,
    Show: Level,
    RecordBackup: BackupStatus,
    RecordBackupDamage: BackupStatus,
    SetBackupMaxAge: BackupStatus,
    ShowBackup: BackupStatus,
}
"""The response type of each command and query."""
