"""The feature level and the storage format of this version.

Members of two versions run side by side during an upgrade, so nothing may enter the log that the older one
would apply differently. Each version has a **level**, and the replicated state has an *enabled* level: at
first that of the first member to register, later the highest that every member has registered. A feature is
rejected as `not_enabled` until its level is enabled. The enabled level never falls.

| level | version | adds                                                                              |
|-------|---------|-----------------------------------------------------------------------------------|
| 1     |         | keys, chat, members, quotas                                                       |
| 2     | 0.1.0   | tasks, files, access control, the etcd key space                                  |
| 3     | 0.2.0   | kv writes under `lock/`; the state hash covers an error's code instead of its text |
|       |         | file history after `rm -r`, replication after `mv` and `cp`, `files.drop`         |
|       |         | agent levels, task output limits and sizes, the reason of a dropped result        |
|       |         | GPU load in heartbeats                                                            |
| 4     | 0.3.0   | principals, task credentials, access policies, secrets, triggers, services        |
|       |         | usage, budgets, the ledger, variable-size chunks, file attributes                 |
|       |         | node addresses, group retries, containers, sessions, longer S3 keys               |
| 5     | 0.4.0   | `files.purge`, counters raised by a recovery, tokens named like a user            |

A released level never changes. The **format** numbers the schema of the state (`state/migrations.py`); every
released format stays readable. CONTRIBUTING.md shows how to add a level.
"""

LEVEL = 5
"""The level of this version."""

FIRST_LEVEL = 1

FORMAT = 13
"""The format of a state in which this version's level is enabled."""

BASE_FORMAT = 10
"""The format of a new state, and of the data directory's layout."""

OLDEST_FORMAT = 3
"""The format of the first release. Those between it and BASE_FORMAT were never released."""


TASKS_SINCE = 2
"""From this level on the cluster runs tasks."""

ACCESS_SINCE = 2
"""From this level on there are users, tokens and roles."""

FILES_SINCE = 2
"""From this level on the cluster keeps files."""

ETCD_SINCE = 2
"""From this level on there is a key space for software that speaks etcd's protocol."""

LOCK_KEYS_SINCE = 3
"""From this level on the ordinary kv commands may write under `lock/`."""

AGENT_LEVELS_SINCE = 3
"""From this level on agents report their level. An agent that reports none has TASKS_SINCE."""

TASK_OUTPUT_SINCE = 3
"""From this level on a task can raise its output limit, and records its output size and a dropped result."""

GPU_LOAD_SINCE = 3
"""From this level on heartbeats may carry the load of GPUs."""

ERROR_CODES_SINCE = 3
"""From this level on the state hash covers the code of an error, not its text."""

FILE_HISTORY_SINCE = 3
"""From this level on file versions continue after a folder is deleted, and one version can be dropped."""

FILE_REPLICATION_SINCE = 3
"""From this level on a moved, copied or restored file gets the copies that its new folder asks for."""

PRINCIPALS_SINCE = 4
"""From this level on a task belongs to a principal, and can have a credential."""

GROUPS_SINCE = 4
"""From this level on nodes have an address, and a failed group of tasks is retried."""

POLICIES_SINCE = 4
"""From this level on there are access policies, and chat records the verified login."""

SECRETS_SINCE = 4
"""From this level on the cluster stores secrets."""

TRIGGERS_SINCE = 4
"""From this level on there are triggers."""

CONTAINERS_SINCE = 4
"""From this level on a task can run in a container."""

SESSIONS_SINCE = 4
"""From this level on there are interactive sessions."""

SERVICES_SINCE = 4
"""From this level on there are services."""

S3_KEYS_SINCE = 4
"""From this level on the path limit excludes the top folder, and `files.mkdir` has `keep_parents`."""

LEDGER_SINCE = 4
"""From this level on there is a ledger."""

USAGE_SINCE = 4
"""From this level on the reservations of tasks are metered, and can be charged to budgets."""

VARIABLE_CHUNKS_SINCE = 4
"""From this level on any chunk of a file may be shorter than the maximum."""

FILE_ATTRIBUTES_SINCE = 4
"""From this level on folders have a mode and a modification time, and a file's can change in place."""

PURGE_SINCE = 5
"""From this level on deleted files and old versions can be erased before their retention ends."""

RECOVERY_SINCE = 5
"""From this level on a recovery raises revisions and ids, and a restore can pause triggers and services."""

TOKEN_NAMES_SINCE = 5
"""From this level on a token may share a user's name, and queued tasks outlive their token's expiry."""


def unknown(level: int) -> str:
    """Return the error message if this version does not support feature level `level`; else empty."""
    if level <= LEVEL:
        return ""
    return (
        f"the cluster has enabled feature level {level}, and this version supports up to {LEVEL}; start the "
        "version that ran here before, or a newer one"
    )


def unreadable(found: int) -> str:
    """Return why this version cannot read format `found`, to follow a file's name; empty if it can."""
    if found > FORMAT:
        return f"has format {found}, and this version of raftos supports {FORMAT}; run the newer one"
    if found < BASE_FORMAT and found != OLDEST_FORMAT:
        return f"was made by an earlier development version (format {found}); run the version that made it"
    return ""
