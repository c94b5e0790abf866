"""`Machine.check`, on which the other tests rely, notices wrong rows."""

import pytest

from raftos.state.domains.files.spec import OLD_BYTES
from tests.unit.enabling import enabled
from tests.unit.state.files import put


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("UPDATE file_folders SET files = files + ?", "counts 2 files"),
        ("UPDATE file_contents SET refs = refs + ?", "has 2 references"),
        ("UPDATE file_chunks SET refs = refs + ?", "differ in hashes or counts"),
        (f"UPDATE tallies SET value = value + ? WHERE name = '{OLD_BYTES}'", "bytes of old versions"),  # noqa: S608
        ("UPDATE requests SET log_index = log_index + 1000000 * ?", "maps to the wrong row"),
    ],
)
def test_wrong_number_is_reported(feeder, statement, message):
    enabled(feeder.machine)
    put(feeder, "/f", "a")
    feeder.machine.check()
    feeder.machine._db.execute(statement, (1,))
    with pytest.raises(AssertionError, match=message):
        feeder.machine.check()
    feeder.machine._db.execute(statement, (-1,))
