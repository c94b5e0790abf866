"""Work can exclude only the names that a node has or had."""

import pytest

from raftos.levels import REFUSALS_SINCE
from raftos.state.domains import members, quota
from raftos.state.domains.agents import Forget, Mark, Register, former_names
from raftos.state.domains.kv import Put
from raftos.state.domains.tasks import List, Spec, Submit
from raftos.state.domains.triggers import FireTrigger, PutTrigger, TriggerSource
from tests.unit.enabling import enabled
from tests.unit.state.task_steps import rejection_code


def excluding(name):
    return Spec(("true",), exclude_nodes=(name,))


def add_and_remove(cluster, name):
    cluster.now_ms += 1
    cluster.do(Register(1, f"id-{name}", name), Mark(1, name, "down"))
    cluster.ok(Forget(name))


@pytest.fixture
def cluster(feeder):
    enabled(feeder.machine)
    return feeder


def test_unknown_name_is_rejected(cluster):
    assert rejection_code(cluster, Submit(excluding("typo"))) == "invalid"
    assert (
        rejection_code(cluster, PutTrigger("t", excluding("typo"), TriggerSource(cron="@daily"))) == "invalid"
    )


def test_removed_nodes_can_be_excluded(cluster):
    add_and_remove(cluster, "agent")
    cluster.do(members.Announce("id-m", "member", "http://m", "m:1"), members.Forget("id-m"))
    for name in ("agent", "member"):
        cluster.ok(Submit(excluding(name)))


def test_only_the_latest_former_names_are_kept(cluster, monkeypatch):
    monkeypatch.setattr(former_names, "MAX_FORMER_NAMES", 2)
    for name in "abc":
        add_and_remove(cluster, name)
    assert rejection_code(cluster, Submit(excluding("a"))) == "invalid"
    cluster.ok(Submit(excluding("b")))


def test_trigger_from_before_the_upgrade_still_fires(feeder):
    enabled(feeder.machine, REFUSALS_SINCE - 1)
    feeder.ok(PutTrigger("t", excluding("gone"), TriggerSource(cron="@daily")))
    enabled(feeder.machine)
    feeder.ok(FireTrigger("t"))
    assert len(feeder.ask(List()).items) == 1


def test_step_of_a_flow_from_before_the_upgrade_is_still_submitted(cluster):
    cluster.ok(Submit(excluding("gone"), key=f"flow/{'a' * 64}/train/0"))
    assert rejection_code(cluster, Submit(excluding("gone"), key="train")) == "invalid"


def test_earlier_level_replays_as_released(feeder):
    enabled(feeder.machine, REFUSALS_SINCE - 1)
    add_and_remove(feeder, "agent")
    feeder.ok(Submit(excluding("typo")))
    feeder.ok(Put("a", b""))
    feeder.ok(quota.Set("kv.keys", 0))
