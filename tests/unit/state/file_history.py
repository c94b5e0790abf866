"""A state that must leak no file rows, and steps that retain, expire and purge versions."""

import pytest

from raftos.state.domains import files
from tests.unit.enabling import enabled
from tests.unit.state.files import HOUR_MS, put, settle
from tests.unit.state.restoring import tick

DELETIONS = pytest.mark.parametrize("removed", ["/d/e/f", "/d/e", "/d"])


@pytest.fixture
def cluster(feeders):
    """Afterwards everything is deleted, and no row may stay."""
    feeder = feeders()
    enabled(feeder.machine)
    yield feeder
    feeder.machine.check()
    for entry in feeder.ask(files.List()).items:
        feeder.ok(files.Remove(f"/{entry.name}", recursive=True))
    for _ in range(2):
        feeder.now_ms += files.KEEP_MS
        settle(feeder)
    assert {name for name, rows in feeder.rows().items() if name[:5] == "file_" and rows} == {"file_folders"}


def versions(cluster, path, **page):
    return [each.version for each in cluster.ask(files.Log(path, **page)).items]


def purge(cluster, path):
    """Returns the number of steps, and checks the state after each."""
    steps, after = 0, ""
    while after is not None:
        after = cluster.ok(files.Purge(path, after))["next"]
        cluster.machine.check()
        steps += 1
    return steps


def write_and_remove(cluster, removed):
    put(cluster, "/d/e/f", "a")
    at_ms = tick(cluster)
    cluster.ok(files.Remove(removed, recursive=True))
    return at_ms


def retain(cluster, path, hours):
    cluster.ok(files.Mkdir(path))
    cluster.ok(files.Set(path, keep_ms=hours * HOUR_MS))


def wait(cluster, time_ms):
    cluster.now_ms += time_ms
    while due := cluster.due():
        cluster.do(*due)
        cluster.machine.check()


def team(cluster):
    retain(cluster, "/team", 0)
    retain(cluster, "/team/in/keep", 9)
    put(cluster, "/team/in/keep/f", "k")
    put(cluster, "/team/other/f", "a")
