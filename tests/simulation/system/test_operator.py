"""Fixed procedures of the operator mode, and its replay."""

import pytest

from raftos.member.health import startup
from tests.simulation.system.operator.checks import check_members, readyz
from tests.simulation.system.operator.procedures import Operator, Site
from tests.simulation.system.operator.seeds import run, run_seed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.parametrize("is_tiered", [False, True])
def test_new_disk_without_room_stops_the_rollout_and_names_the_remedy(is_tiered):
    site = Site(members=3, copies=3, is_tiered=is_tiered, check=readyz)
    assert run(site, [Operator.replace_without_room], faults_s=0)


def test_new_cold_disk_has_no_time_limit(monkeypatch):
    monkeypatch.setattr(startup, "MAX_WAIT_S", -1)
    site = Site(members=3, copies=3, is_tiered=True, check=readyz)
    assert run(site, [Operator.replace_cold_disk] * 3, faults_s=0)


def test_check_waits_for_a_member_behind_a_slow_link():
    site = Site(members=3, copies=3, is_tiered=False, check=check_members)
    assert run(site, [], faults_s=0, has_slow_link=True)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(2))
def test_seed_replays_step_by_step(seed):
    assert run_seed(seed) == run_seed(seed)
