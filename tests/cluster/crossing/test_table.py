"""Crosses running work with events, on one cluster that goes through all of them.

`TABLE_SEED` sets the order of the events and their victims. It is part of each test's name.
"""

import os
import random
import time
from contextlib import closing

import pytest

from tests import daemon_logs
from tests.cluster.crossing.events import CHECK_MEMBERS, EVENTS, UPGRADE
from tests.cluster.crossing.row import Row
from tests.cluster.crossing.team_site import Site
from tests.cluster.harness.mounts import needs_fuse
from tests.cluster.harness.team import public_installation
from tests.compat.releases import CURRENT, RELEASED, build
from tests.waiting import wait_until

pytestmark = [*needs_fuse, pytest.mark.timeout(900)]

SEED = os.environ.get("TABLE_SEED", time.strftime("%Y%m%d"))
ORDER = [UPGRADE, *random.Random(SEED).sample(EVENTS, len(EVENTS))]


@pytest.fixture(scope="module")
def site(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    is_upgraded = any(item.name.endswith(f"[{UPGRADE.name}-{SEED}]") for item in request.session.items)
    installation = build(RELEASED[-1], folder / "release") if is_upgraded else CURRENT
    with public_installation() as programs, closing(Site(folder, programs, installation)) as made:
        made.set_up()
        yield made


@pytest.mark.parametrize("event", ORDER, ids=lambda event: f"{event.name}-{SEED}")
def test_work_ends_with_the_right_result(site, event):
    with Row(site, event, random.Random(f"{SEED} {event.name}")) as row:
        row.start()
        try:
            event.happen(site, row)
            row.wait_for_progress("after the event")
        finally:
            row.finish()
    assert not row.failures, "\n".join(row.failures)
    site.wait_for(CHECK_MEMBERS)
    site.wait_for("status --check")
    wait_until("no process of a task is left", lambda: not site.task_processes(), 60)
    with site.client("admin") as admin:
        wait_until("the nodes have reported all ends", lambda: not any(admin.tasks.list(state="running")))
        assert list(admin.tasks.list(state="pending")) == []
        assert list(admin.status().alarms) == []
    daemon_logs.check(site.folder)
