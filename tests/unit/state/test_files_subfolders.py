"""Deleting a folder ends the retention of none of its subfolders."""

from random import Random

import pytest

from raftos.levels import SUBFOLDER_RETENTION_SINCE
from raftos.state.command import Ok
from raftos.state.domains import files
from tests.unit.enabling import enabled
from tests.unit.state.file_history import cluster, purge, retain, team, wait
from tests.unit.state.files import HOUR_MS, chunks_known, put, size_of

__all__ = ["cluster"]  # Imported fixtures.


def can_restore(cluster, path):
    [result] = cluster.do(files.Restore(path, to=f"/{cluster.new_id().hex()}"))
    return isinstance(result, Ok)


@pytest.mark.parametrize("seed", range(4))
def test_each_file_stays_for_the_longest_retention_above_it(cluster, seed):
    random = Random(seed)
    retain(cluster, "/", 2)
    hours = {"/t": 2}
    for number in range(10):
        parent = random.choice(list(hours))
        own = random.choice([None, None, 0, 3, 4, 5])
        hours[f"{parent}/{number}"] = max(hours[parent], own or 0)
        if own is not None:
            retain(cluster, f"{parent}/{number}", own)
    for folder in hours:
        put(cluster, f"{folder}/f", "a")
    cluster.ok(files.Remove("/t", recursive=True))
    deleted_ms = cluster.now_ms
    for step_ms in [HOUR_MS - 1, 1] * 5:
        wait(cluster, step_ms)
        expected = {each for each in hours if cluster.now_ms < deleted_ms + hours[each] * HOUR_MS}
        assert {each for each in hours if can_restore(cluster, f"{each}/f")} == expected


@pytest.mark.parametrize("restored", ["/team", "/team/in/keep"])
@pytest.mark.slow
def test_space_around_a_retained_subfolder_is_freed_in_steps(feeders, restored):
    cluster = feeders()
    enabled(cluster.machine)
    team(cluster)
    retain(cluster, "/many", 99)
    for number in range(60):
        put(cluster, "/many/versions", "b")
        put(cluster, f"/team/in/{number}", "c")
    cluster.ok(files.Move("/many/versions", "/team/versions"))
    cluster.ok(files.Set("/team", retained_quota_bytes=0))
    cluster.ok(files.Remove("/team", recursive=True))
    wait(cluster, 0)
    wait(cluster, 2 * HOUR_MS)
    assert chunks_known(cluster) == {"k", "b"}  # The old versions have their own retention.
    assert cluster.ask(files.Retained("/team")).charged_bytes == size_of("k")
    assert cluster.ok(files.Restore(restored))["files"] == 1
    wait(cluster, 99 * HOUR_MS)
    assert cluster.ask(files.Stat("/team/in/keep/f")).size_bytes == size_of("k")


@pytest.mark.parametrize("path", ["/team", "/team/in/keep"])
def test_purge_erases_a_retained_subfolder(cluster, path):
    team(cluster)
    cluster.ok(files.Remove("/team", recursive=True))
    wait(cluster, 0)
    purge(cluster, path)
    assert not chunks_known(cluster)


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_earlier_deletion_is_protected_once_the_level_is_enabled(feeders, is_upgraded):
    cluster = feeders()
    enabled(cluster.machine, SUBFOLDER_RETENTION_SINCE - 1)
    team(cluster)
    cluster.ok(files.Remove("/team", recursive=True))
    if is_upgraded:
        enabled(cluster.machine)
    wait(cluster, HOUR_MS)
    assert can_restore(cluster, "/team/in/keep/f") == is_upgraded


def test_long_history_beside_a_retained_subfolder_expires_in_steps(cluster):
    team(cluster)
    cluster.ok(files.Set("/team", keep_ms=HOUR_MS))
    cluster.do(*[files.Copy("/team/other/f", "/team/log")] * 120)
    cluster.ok(files.Set("/team", keep_ms=0))
    cluster.ok(files.Remove("/team", recursive=True))
    wait(cluster, 2 * HOUR_MS)  # The folder is due before the versions.
    assert cluster.ask(files.Retained("/")).size_bytes == size_of("k")
    assert not can_restore(cluster, "/team/log")
    assert can_restore(cluster, "/team/in/keep/f")
