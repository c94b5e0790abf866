"""The rules of `prune`, and their comparison with `restic forget`."""

import json
import random
from datetime import UTC, datetime, timedelta

import pytest

from raftos.backup.repository import Repository, open_target
from raftos.errors import InvalidInput, NotFound
from tests.deploy.tools import output, program
from tests.unit.backup.stored_backups import backdate


@pytest.mark.slow
def test_only_complete_backups_stand_for_a_period(client, target):
    days = ["2025-11-01", "2025-11-30", "2025-12-27", "2025-12-28", "2025-12-31", "2026-01-01"]
    ids = list(backdate(client, target, days, {"2025-12-28": {"complete": False}}))
    for rules, expected in (
        ({"keep_daily": 2}, [4, 5]),
        ({"keep_weekly": 2}, [2, 3, 5]),
        ({"keep_monthly": 3}, [1, 4, 5]),
        ({"keep_monthly": 4}, [0, 1, 4, 5]),
    ):
        assert client.backup.prune(target, dry_run=True, **rules).kept == [ids[each] for each in expected]
    for rules in ({}, {"keep": 1, "keep_daily": -1}):
        with pytest.raises(InvalidInput):
            client.backup.prune(target, **rules)


@pytest.mark.slow
def test_clusters_count_and_are_chosen_separately(client, target):
    clusters = {"2026-01-01": "aa", "2026-01-02": "aa", "2026-01-03": "ab"}
    ids = list(
        backdate(client, target, clusters, {day: {"cluster_id": each} for day, each in clusters.items()})
    )
    repository = Repository(open_target(target), None)
    assert repository.newest_of("aa").backup.id == ids[1]
    for cluster in ("a", "b", ""):
        with pytest.raises(NotFound):
            repository.newest_of(cluster)
    assert client.backup.prune(target, keep_monthly=1, of_cluster="aa").kept == ids[1:]


@pytest.mark.nightly
@pytest.mark.timeout(400)
def test_same_backups_stay_as_in_restic(client, target, tmp_path):
    def restic(*words):
        variables = {"TZ": "UTC", "RESTIC_PASSWORD": "p", "RESTIC_REPOSITORY": str(tmp_path / "restic")}
        return output(program("restic", "restic"), "--no-cache", *words, environment=variables)

    rng = random.Random(1)
    at = datetime(2025, 11, 20, tzinfo=UTC)
    times = [f"{(at := at + timedelta(hours=rng.choice((3, 9, 24, 70, 400)))):%F %T}" for _ in range(20)]
    ids = backdate(client, target, times)
    restic("init")
    for each in times:
        restic("backup", "--time", each, __file__)

    def kept_by_restic(**counts):
        options = (f"--keep-{rule}={count}" for rule, count in counts.items())
        [group] = json.loads(restic("forget", "--dry-run", "--json", *options))
        return {each["time"][:19].replace("T", " ") for each in group["keep"]}

    # Older versions of restic do not keep the oldest snapshot for a rule that has too few periods.
    ignored = {times[0]} - kept_by_restic(monthly=99)
    for _ in range(15):
        last, daily, weekly, monthly = rng.sample((0, 0, 0, 1, 2, 3, 5, 9), 4)
        ours = client.backup.prune(
            target, keep=last, keep_daily=daily, keep_weekly=weekly, keep_monthly=monthly, dry_run=True
        )
        theirs = kept_by_restic(last=last, daily=daily, weekly=weekly, monthly=monthly)
        assert {ids[each] for each in ours.kept} - ignored == theirs - ignored
