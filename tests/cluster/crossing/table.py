"""Crosses running work with events, on one cluster that goes through all of them.

`TABLE_SEED` sets the order of the events and their victims. It is part of each test's name.
"""

import os
import random
import time
from contextlib import closing, contextmanager

import pytest

from tests import daemon_logs
from tests.cluster.crossing.events import CHECK_MEMBERS, UPGRADE
from tests.cluster.crossing.row import Row
from tests.cluster.crossing.team_site import Site
from tests.cluster.harness.team import public_installation
from tests.compat.releases import CURRENT, RELEASED, build
from tests.waiting import wait_until

SEED = os.environ.get("TABLE_SEED", time.strftime("%Y%m%d"))


def for_each(events):
    """Parametrize a test with the upgrade, followed by the events in the seed's order."""
    order = [UPGRADE, *random.Random(SEED).sample(events, len(events))]
    return pytest.mark.parametrize("event", order, ids=lambda event: f"{event.name}-{SEED}")


@contextmanager
def running_site(request, folder, **options):
    selected = [item for item in request.session.items if item.path == request.path]
    is_upgraded = any(item.name.endswith(f"[{UPGRADE.name}-{SEED}]") for item in selected)
    installation = build(RELEASED[-1], folder / "release") if is_upgraded else CURRENT
    with public_installation() as programs, closing(Site(folder, programs, installation, **options)) as made:
        made.set_up()
        yield made


def run_row(site, event):
    with Row(site, event, random.Random(f"{SEED} {event.name}")) as row:
        row.start()
        try:
            event.happen(site, row)
            row.wait_for_progress("after the event")
        finally:
            row.finish()
            print(*row.failures, sep="\n")  # They are shown even if the event itself has failed.
    assert not row.failures, "\n".join(row.failures)
    site.wait_for(CHECK_MEMBERS)
    site.wait_for("status --check")
    wait_until("no process of a task is left", lambda: not site.task_processes(), 60)
    with site.client("admin") as admin:
        wait_until("the nodes have reported all ends", lambda: not any(admin.tasks.list(state="running")))
        assert list(admin.tasks.list(state="pending")) == [], "tasks are still pending"
        alarms = admin.status().alarms
        assert not alarms, alarms
    daemon_logs.check(site.folder)
