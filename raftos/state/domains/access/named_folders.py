"""Says whose files are in the folder of a user or team, by the number that each holder of the name has.

Grants follow names, so a restore must not put the files of one holder into the folder of another.
"""

from __future__ import annotations

import sqlite3

from raftos.state.domains.access import memberships, names, policies
from raftos.state.domains.access.grants import compile_grants
from raftos.state.domains.access.policy_types import PERSONAL
from raftos.state.domains.access.team_types import team_data_grants, team_job_grants
from raftos.state.domains.access.user_types import NO_HOLDER, ListNamedFolders, NamedFolder, NamedFolders

_FILES = "files:"


def holder_of(db: sqlite3.Connection, name: str, folder: str) -> int:
    """Return the number of the holder of a name whose files are in one of its folders, at any level.

    It is NO_HOLDER if no user or team has had the name.
    """
    record = names.removed(db, name)
    is_in_use = names.is_user(db, name) or memberships.exists(db, name)
    if record is None:
        return 1 if is_in_use else NO_HOLDER
    is_withheld = names.overlaps(f"{_FILES}{folder}/", record.withheld)
    return record.holder if is_in_use and not is_withheld else record.former


def list_named(db: sqlite3.Connection, _query: ListNamedFolders) -> NamedFolders:
    in_use = [
        name for (name,) in db.execute("SELECT name FROM users UNION SELECT name FROM teams ORDER BY 1")
    ]
    items = [
        NamedFolder(folder, name, holder_of(db, name, folder))
        for name in in_use
        for folder in _folders_of(db, name)
    ]
    return NamedFolders(items)


def _folders_of(db: sqlite3.Connection, name: str) -> list[str]:
    """Return the folders that a user or team gets through its name."""
    if memberships.exists(db, name):
        prefixes = compile_grants((*team_data_grants(name), *team_job_grants(name)), None)
    else:
        prefixes = policies.name_prefixes(db, name, [PERSONAL, *policies.effective(db, f"user:{name}")])
    return [each.removeprefix(_FILES).removesuffix("/") for each in prefixes if each.startswith(_FILES)]
