"""The rules that count a majority, with two to five voters and each number of failures."""

import pytest

from raftos.consensus import configuration
from raftos.errors import Conflict, NoQuorum
from raftos.files.groups import majority
from raftos.member.handlers.membership import MembershipService
from raftos.member.handlers.repair_permits import request_permit
from raftos.member.health.maintenance import removal_blocker
from raftos.member.health.reports import compare_states
from raftos.rpc.chunks import StoreReport
from raftos.rpc.cluster import RequestRepair
from raftos.state.domains.files import GroupHolders
from tests.unit.api.harness import run
from tests.unit.consensus.wire import Wire, request
from tests.unit.health_reports import A, B, report

MAJORITY = {1: 1, 2: 2, 3: 2, 4: 3, 5: 3}
pytestmark = pytest.mark.parametrize("voters", range(2, 6))


def test_elections_writes_and_reads(voters):
    for alive in (MAJORITY[voters] - 1, MAJORITY[voters]):
        fresh, led = Wire(voters), Wire(voters)
        led.elect("a")
        for name in led.names[alive:]:
            fresh.isolate(name)
            led.isolate(name)
        write, read = led.propose("a", "x"), led.read("a")
        fresh.pass_time(1.5)
        led.pass_time(1.5)
        expected = alive == MAJORITY[voters]
        assert bool(fresh.leaders()) == bool(led.leaders()) == expected
        assert (led.ended.get(write) == [request("x")]) == isinstance(led.ended.get(read), int) == expected


def test_raft_removes_a_voter_only_if_the_rest_can_commit(voters):
    for alive in range(MAJORITY[voters], voters + 1):
        wire = Wire(voters)
        wire.elect("a")
        for name in wire.names[alive:]:
            wire.isolate(name)
        wire.pass_time(1.2)
        removal = wire.change("a", configuration.Remove("b"))
        wire.pass_time(0.3)
        assert isinstance(wire.ended[removal], int if alive - 1 >= MAJORITY[voters - 1] else Conflict)


def test_state_hashes_and_replicas(voters):
    names = tuple("abcde"[:voters])
    group = GroupHolders(2, voters, names, (), 0)
    assert majority(group) == MAJORITY[voters]
    for count in range(1, voters + 1):
        expected = count >= MAJORITY[voters]
        reports = dict.fromkeys(names[:count], report({1: A})) | {"learner": report({1: B})}
        assert ("learner" in compare_states(reports, names).wrong) == expected
        stores = dict.fromkeys(names[:count], StoreReport(revision=1))
        assert (not removal_blocker("leaving", [group], stores, {}, down=names[count:])) == expected


async def is_permitted(member, repair):
    try:
        await request_permit(member, repair)
    except (Conflict, NoQuorum):
        return False
    return True


def test_repairs_removals_full_disks_and_alarms(tmp_path, voters):
    async def scenario(api):
        member, needed = api.member, MAJORITY[voters]
        await member.disk_guard.receive("id-n2", b"full")
        for alive in range(voters, 0, -1):
            alarms = {each.alarm for each in (await member.status()).alarms}
            assert ("NO_QUORUM" in alarms) == (alive < needed)
            assert ("NO_SPARE" in alarms) == (alive == needed < voters)
            assert member.disk_guard.is_rejecting == (alive == needed)
            assert await is_permitted(member, RequestRepair("id-n2", rejoins=False)) == (alive > needed)
            if alive > 1:
                at_stake = MembershipService(member)._is_quorum_at_stake("id-n2")
                assert at_stake == (alive - 1 < MAJORITY[voters - 1])
                api.cluster.cut(f"id-n{alive}")

    run(tmp_path, scenario, names=[f"n{number + 1}" for number in range(voters)])
