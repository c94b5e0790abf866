"""The maximum age that the chart and the manifests derive from a CronJob's schedule."""

import runpy
from pathlib import Path

import pytest

PROGRAM = runpy.run_path(str(Path(__file__).parents[2] / "deploy/kubernetes/backup/backup.py"))


@pytest.mark.parametrize(
    ("schedule", "hours"),
    [
        ("0 3 * * *", 36),
        ("@midnight", 36),
        ("0 3 ? * *", 36),
        ("*/30 * * * *", 2.5),
        ("@hourly", 3),
        ("0 */6 * * *", 9),
        ("0 2/12 * * *", 18),
        ("0 1,21 * * *", 30),
        ("0 9-17 * * MON-FRI", 96),
        ("@weekly", 252),
        ("0 3 */2 * *", 72),
        ("0 3 1 * sun", 252),
        ("0 3 1 * *", 31 * 36),
        ("0 3 31 * *", 61 * 36),
        ("0 3 1 Jan,jul *", 184 * 36),
        ("0 3 29 2 *", 1461 * 36),
        ("@every 5h30m", 8.25),
        ("0 3 30 2 *", 36),
    ],
)
def test_age_exceeds_the_longest_gap(schedule, hours):
    assert PROGRAM["derived_age_s"](schedule) == hours * 3600
