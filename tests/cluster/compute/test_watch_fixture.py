"""An admin's watching trigger runs in the pytest fixture, whose cluster has no isolated node."""

import pytest

from tests.trees import write
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180), pytest.mark.usefixtures("project")]


def test_arrival_gets_its_result(raftos_cluster):
    write({"upper.sh": 'tr a-z A-Z < "$1" > "$RAFTOS_OUTPUT/$(basename "$1")"'})
    with raftos_cluster.client() as client:
        assert not any("isolated" in node.labels for node in client.machines.list())
        client.triggers.add(
            "upper", ["{}"], script="upper.sh", each_file="/in/*", output_to="/out", watch=True
        )
        client.files.put("/in/a", b"text")
        wait_until("the result is stored", lambda: client.files.version("/out/a"), 120)
        assert client.files.cat("/out/a") == b"TEXT"
        client.triggers.remove("upper")
