"""Measures every table and directory, and finds those that keep growing."""

import os
import re
import sqlite3
from collections import Counter
from contextlib import closing
from pathlib import Path

from raftos.state import db_files

MIB = 2**20
BOUNDED = {
    r"rows usage": "800 days",
    r"\w+ .*/data/(journal|snapshots|state)": "compaction; the rows are counted instead",
    r"\w+ .*/data/agent": "task output: 10 GiB or 50,000 attempts",
    r"bytes .*/files/small": "a database that reuses its pages; its rows are counted instead",
    r"rows members_removed|rows clock": "1,000 rows",
    r"rows former_nodes": "10,000 rows",
}
"""What may grow for longer than the test runs, and its bound in the manual."""
SLACK = {"rows": 8, "entries": 8, "bytes": MIB // 4}
DEPTH = 6
_FAN_OUT = re.compile("[0-9a-f]{2}")
"""One of the 256 directories of chunks."""
_GENERATED = re.compile(r"[0-9a-f]{8,}|^[0-9a-f]{2}$|\d+")


def measure(state, roots):
    """The rows of each table, and the entries and bytes of each directory. Generated names count as one."""
    found = Counter()
    for file in (db_files.current_file(state), *state.parent.glob("files/small/*.sqlite3")):
        with closing(sqlite3.connect(f"file:{file}?mode=ro", uri=True)) as db:
            for (table,) in db.execute(
                "SELECT name FROM sqlite_schema WHERE sql LIKE 'CREATE TABLE%'"
            ).fetchall():
                found[f"rows {table}"] += db.execute(f'SELECT count(*) FROM "{table}"').fetchone()[0]  # noqa: S608
    for label, root in roots.items():
        for folder, folders, names in os.walk(root):
            parts = [_GENERATED.sub("N", each) for each in Path(folder).relative_to(root).parts[:DEPTH]]
            key = "/".join((label, *parts))
            found[f"entries {key}"] += sum(not _FAN_OUT.fullmatch(each) for each in (*folders, *names))
            found[f"bytes {key}"] += sum(
                _size(Path(folder, name)) for name in names if not name.endswith(".log")
            )
    return found


def _size(file):
    try:
        return file.lstat().st_size
    except FileNotFoundError:
        return 0


def growing(samples):
    """What is larger throughout the last third of the samples than anywhere in the first third."""
    third = len(samples) // 3
    found = {}
    for key in set().union(*samples):
        early, late = max(each[key] for each in samples[:third]), min(each[key] for each in samples[-third:])
        is_bounded = any(re.fullmatch(f"(?:{pattern})(/.*)?", key) for pattern in BOUNDED)
        if late > 1.05 * early + SLACK[key.partition(" ")[0]] and not is_bounded:
            found[key] = (early, late)
    return found
