"""400 days of a team's work with default settings. TEST_DAYS shortens it."""

import json
import os
import subprocess
import sys
from collections import Counter

import pytest

from tests.aging import sizes, team
from tests.aging.clock import folder_with_clock

pytestmark = [pytest.mark.nightly, pytest.mark.root, pytest.mark.timeout(1800)]

DAYS = int(os.environ.get("TEST_DAYS", "400"))
SETTLED_DAY = 150
"""Every retention but that of usage has passed, counted from the end of the notes."""
WARNING_DAYS = 14


@pytest.fixture(scope="module")
def report():
    with folder_with_clock() as (folder, environment):
        subprocess.run([sys.executable, "-m", team.__name__, folder, str(DAYS)], env=environment, check=True)
        return json.loads((folder / "report.json").read_text())


def days_of(entries):
    return {day for day, _ in entries}


def test_results_are_retained_and_the_last_backup_restores(report):
    assert report["problems"] == []


def test_nothing_grows_once_the_retentions_have_passed(report):
    samples = [Counter(each) for each in report["samples"][min(SETTLED_DAY, DAYS // 2) // 5 :]]
    assert len(samples[-1]) > 100
    assert sizes.growing(samples) == {}


def test_each_expiry_is_announced_and_nothing_else(report):
    assert report["warnings"].keys() <= {"TOKEN_EXPIRING"}
    warned = days_of(report["warnings"].get("TOKEN_EXPIRING", ()))
    expiries = [each for each in (team.DEPLOY_DAYS, team.JOIN_DAYS) if each <= DAYS]
    for expiry in expiries:
        assert set(range(expiry - WARNING_DAYS + 2, expiry)) <= warned
    assert all(
        any(abs(each - day) <= WARNING_DAYS for each in (team.DEPLOY_DAYS, team.JOIN_DAYS)) for day in warned
    )


def test_only_the_expired_deploy_token_raises_an_alarm(report):
    alarms = {name: min(days_of(entries)) for name, entries in report["alarms"].items()}
    assert alarms.keys() <= {"TRIGGER_FAILED"}, report["alarms"]
    assert all(day >= team.DEPLOY_DAYS for day in alarms.values())
