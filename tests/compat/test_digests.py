"""A member of this version and one that applied the same log under a release hold the same rows."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from raftos.state.digest import digest_of
from raftos.state.machine import Machine
from tests.compat import logs
from tests.compat.releases import RECORDS, RELEASED, build
from tests.state_rows import all_rows

APPLY = """
import sys
from pathlib import Path
sys.path.insert(0, sys.argv[1])
import logs
for number, log in enumerate(logs.load(Path(sys.argv[2]))):
    machine = logs.machine_at(Path(sys.argv[3], str(number)), log.level)
    for entry in enumerate(log.entries, 1):
        machine.apply([entry])
    machine.close()
"""


def dump(folder):
    with closing(sqlite3.connect(folder / "state.sqlite3")) as db:
        tables = all_rows(db).items()
        rows = {f"{name} {row}"[:300] for name, found in tables if "chat_search" not in name for row in found}
        return digest_of(db), rows


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.parametrize("commit", RELEASED)
def test_rows_do_not_depend_on_the_version_that_applied_them(commit, tmp_path):
    file = RECORDS / commit / "logs.msgpack.xz"
    release = build(commit, tmp_path / "release")
    release.run(
        "python", "-c", APPLY, Path(__file__).parent, file, tmp_path / "old", home=tmp_path, timeout_s=300
    )
    different = {}
    for number, log in enumerate(logs.load(file)):
        old, new = tmp_path / "old" / str(number), tmp_path / "new" / str(number)
        Machine(old).close()
        with closing(logs.machine_at(new, log.level)) as machine:
            machine.apply(list(enumerate(log.entries, 1)))
        (old_digest, old_rows), (new_digest, new_rows) = dump(old), dump(new)
        if old_digest != new_digest:
            different[log.name] = sorted(row for row in old_rows ^ new_rows if '"requests"' not in row)[:6]
    assert not different, "\n".join(f"{name}: {rows}" for name, rows in different.items())
