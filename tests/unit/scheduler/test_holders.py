"""Several processes with one agent id, against the real state and heartbeat tracker."""

from contextlib import closing

import pytest

from raftos.levels import LEVEL
from raftos.rpc.agents import About, Attempt, Ended, Heartbeat, Stop
from raftos.state.domains.tasks import CORE, Spec
from tests.unit.scheduler.planned import Cluster

ADDRESSES = {"original": "10.0.0.1", "copy": "10.0.0.2"}


class Leader(Cluster):
    def elect(self):
        self.tracker, self.clock_s = self.agents(), 0.0

    def beat(self, holder, *, commits=True, name="a", **fields):
        about = About(
            name, capacity={"cpu": 2 * CORE}, level=LEVEL, address=ADDRESSES.get(holder, "10.0.0.1")
        )
        sync = Heartbeat(agent="id", **{"about": about, "holder": holder, **fields})
        if (commands := self.tracker.receive([sync], "m", self.clock_s)) and commits:
            self.do(*commands)
        return self.tracker.respond(sync)

    def wait(self, seconds, *holders, **fields):
        """Let time pass while these processes send heartbeats, and return the responses to the last one."""
        responses = []
        for _ in range(int(seconds * 2)):
            self.clock_s += 0.5
            responses += [self.beat(holder, **fields) for holder in holders][-1:]
            if commands := self.tracker.tick(self.clock_s):
                self.do(*commands)
        return responses

    def start_task(self, **options):
        task = self.submit(Spec(("true",), **options))
        self.round()
        return Attempt(task, 1)


@pytest.fixture
def leader(tmp_path):
    with closing(Leader(tmp_path)) as made:
        made.elect()
        assert made.beat("original").lease_ms
        yield made


def is_rejected(*responses):
    return all(each.refused and not (each.lease_ms or each.assigned or each.noted) for each in responses)


@pytest.mark.parametrize("copy", ["copy", "behind the same NAT", ""])
def test_copy_changes_nothing_even_if_it_reaches_a_new_leader_first(leader, copy):
    attempt, before = leader.start_task(), leader.cache.nodes["a"].agent
    leader.elect()
    assert is_rejected(*leader.wait(4.5, copy, ends=(Ended(attempt.task, 1),), wait_ms=1))
    assert [(each.task, each.attempt) for each in leader.beat("original").assigned] == [(attempt.task, 1)]
    assert leader.cache.nodes["a"].agent == before


def test_copy_of_an_idle_node_is_rejected_and_named(leader):
    responses = leader.wait(7, "original", "copy")
    assert is_rejected(*responses)
    assert responses[0].is_copy is False
    assert responses[-1].is_copy is True
    leader.beat("copy", is_copy=True)
    [warning] = leader.tracker.holders.warnings(agent := leader.cache.nodes["a"].agent)
    assert all(address in warning.message for address in ADDRESSES.values())
    leader.wait(6, "original")
    assert not list(leader.tracker.holders.warnings(agent))


@pytest.mark.parametrize("lost_after_ms", [None, 3_600_000])
@pytest.mark.parametrize("has_new_leader", [False, True])
def test_rebooted_host_takes_over_without_the_old_attempts(leader, lost_after_ms, has_new_leader):
    attempt = leader.start_task(lost_after_ms=lost_after_ms)
    if has_new_leader:
        leader.elect()
    assert is_rejected(*leader.wait(4.5, "rebooted"))
    responses = leader.wait(1, "rebooted")
    assert responses[-1].lease_ms
    assert not any(each.assigned for each in responses)
    assert is_rejected(late := leader.beat("original", held=(attempt,)))
    assert late.stop == (Stop(attempt.task, 1),)


def test_silent_holder_gets_no_new_attempt_while_its_successor_waits(leader):
    leader.start_task()
    leader.wait(5, "rebooted")
    assert leader.round() == {}


def test_task_assigned_after_a_reboot_of_all_hosts_is_not_lost(leader):
    leader.elect()
    attempt = leader.start_task()
    leader.wait(4, "rebooted")
    leader.wait(2)
    assert [(each.task, each.attempt) for each in leader.beat("rebooted").assigned] == [(attempt.task, 1)]


def test_takeover_is_final_and_gives_no_work_before_its_commit(leader):
    leader.elect()
    leader.start_task()
    leader.wait(4, "rebooted")
    leader.wait(2)
    assert not leader.beat("rebooted", commits=False).assigned
    assert is_rejected(leader.beat("original"))


@pytest.mark.parametrize(("lost_after_ms", "wait_s"), [(None, 604), (700_000, 699)])
def test_known_copy_waits_for_a_reboot_and_for_long_leases(leader, lost_after_ms, wait_s):
    leader.start_task(lost_after_ms=lost_after_ms)
    leader.elect()
    assert is_rejected(*leader.wait(wait_s, "copy", is_copy=True))
    assert leader.wait(2, "copy", is_copy=True)[-1].lease_ms


@pytest.mark.parametrize(("holder", "name"), [("copy", "renamed"), ("", "a")])
def test_renamed_copy_or_first_heartbeat_ends_no_long_lease(leader, holder, name):
    attempt = leader.start_task(lost_after_ms=60_000)
    assert is_rejected(*leader.wait(10, holder, name=name))
    assert not leader.beat("original", held=(attempt,)).stop


def test_old_lease_renewer_and_downgraded_agent_keep_their_tasks(leader):
    held = (leader.start_task(),)
    assert all(each.lease_ms and not each.stop for each in leader.wait(10, "", about=None, held=held))
    assert is_rejected(leader.beat("copy"))
    for holder in ("", "upgraded"):
        response = leader.beat(holder, held=held, wait_ms=1)
        assert response.lease_ms == 4_000
        assert response.introduce is False
        assert response.stop == ()
