"""Tests of the simulation: it is deterministic, passes normally, and fails if a safeguard is disabled."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from dataclasses import fields
from pathlib import Path

import pytest

from raftos.consensus.raft.guard import Rules
from raftos.consensus.raft.messages import SnapshotPiece
from tests.simulation.care import Care
from tests.simulation.faults import DiskFaults, MemberFaults, WireFaults
from tests.simulation.named_seeds import NAMED_SEEDS, NamedSeed
from tests.simulation.plan import USUAL_WEIGHTS, drawn
from tests.simulation.schedules import SCHEDULES
from tests.simulation.world import World

ROOT = Path(__file__).parents[3]
pytestmark = pytest.mark.timeout(200)

FOUND_DURING_RUN = {
    "whole_revisions": "has missed",
    "one_step_handover": "has missed",
    "notices_dropped": "has missed",
    "checks_position": "who knows all to",
    "confirms_first": "confirmed that it is up to date, but is behind",
    "bookmarks_last": "a bookmark says",
    "agreed_first": "is told of what nobody has applied",
    "tells_alike": "as others did not",
    "numbers_densely": "a read of .* has gaps|the sequences of .* have a gap",
    "numbers_in_order": "was there before it was sent",
    "syncs_ask": "was not woken, but has left undone",
    "answers_ask": "was not woken, but has left undone",
    "keeps_time": "ahead of cluster time|ahead of time",
    "lets_lead": "though nothing happened|nobody leads at the end",
    "loads_snapshots": r"entry \d+ was handed over where \d+ was due|returned revision \d+, older than",
    "syncs_snapshots": "cannot start: (the log begins after entry .* no snapshot covers the gap"
    "|the state cannot be restored: the snapshot is damaged)",
}
"""For each safeguard, a pattern for the violation reported during a run with it disabled."""

FIRST_SEED = {"keeps_time": 28, "loads_snapshots": 10}
"""The first seed to try, for safeguards whose failure the lowest seeds do not trigger."""

FOUND_AFTER_RUN = {
    "proposes_due": "doing all that was due did not happen",
    "same_request_id": "posted twice|doubled",
    "expects_absence": "was taken by .* although .* holds it",
    "fences_writes": "was done under hold/., which was held by",
    "expires_late": "before its time",
    "keeps_the_newest": "should have ended as",
    "tables_alike": "keeps other rows in",
}
"""For each safeguard, a pattern for the violation reported by the final checks with it disabled."""


def simulation(*arguments: str, hash_seed: str = "0") -> subprocess.CompletedProcess[str]:
    """Run the simulation in a subprocess, since node sets iterate in hash order (PySyncObj finding 28)."""
    return subprocess.run(
        [sys.executable, "-m", "tests.simulation", *arguments],
        cwd=ROOT,
        env=os.environ | {"PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        timeout=180,
        check=False,
    )


@pytest.mark.nightly
def test_a_handful_of_seeds_shows_no_violation() -> None:
    """Runs with three and with five members, and checks that the faults are counted."""
    for members in ("3", "5"):
        run = simulation("--start", "8", "--seeds", "2", "--members", members)
        assert run.returncode == 0, run.stdout
        assert "no violation" in run.stdout
        assert re.search(r"^ +\d+ [a-z ]+$", run.stdout, re.MULTILINE), run.stdout


@pytest.mark.nightly
def test_seed_produces_the_same_trace_in_any_process() -> None:
    """The trace depends neither on the number of processes nor on the caller's PYTHONHASHSEED."""
    runs = [
        simulation("--seeds", "3", "--jobs", jobs, hash_seed=hash_seed).stdout
        for jobs, hash_seed in (("1", "0"), ("2", "0"), ("1", "7"))
    ]
    traces = [re.findall(r"trace (\w{32})", run) for run in runs]
    assert [len(each) for each in traces] == [1, 1, 1], runs
    assert traces[0] == traces[1] == traces[2]


@pytest.mark.nightly
def test_random_seeds_are_printed_and_reproducible() -> None:
    """Rerunning a printed random seed produces the same trace."""
    fresh = simulation("--fresh", "--seeds", "1")
    assert fresh.returncode == 0, fresh.stdout
    seed = re.search(r"fresh seeds: (\d+)", fresh.stdout)
    assert seed
    assert fresh.stdout.splitlines()[-2] == simulation("--seed", seed[1]).stdout.splitlines()[-2]


@pytest.mark.nightly
def test_violation_prints_a_command_that_reproduces_it() -> None:
    run = simulation("--seeds", "4", "--members", "3", "--without", "tells_alike")
    again = re.search(r"the same again: (.+)", run.stdout)
    assert again, run.stdout
    assert run.returncode == 1
    second = simulation(*again[1].split("tests.simulation ")[1].split())
    assert second.returncode == 1
    assert run.stdout.splitlines()[0] in second.stdout.splitlines()


@pytest.mark.nightly
@pytest.mark.parametrize("known", NAMED_SEEDS, ids=lambda known: known.name)
def test_regression_seed_shows_no_violation(known: NamedSeed) -> None:
    run = simulation("--seed", str(known.seed), "--members", str(known.members))
    assert run.returncode == 0, run.stdout


def test_seeds_differ_in_the_faults_that_they_use() -> None:
    """Plans range from one kind of fault to all kinds, and each seed always gets the same plan."""
    plans = [drawn(seed) for seed in range(300)]
    assert {len(plan.weights) for plan in plans} >= {1, len(USUAL_WEIGHTS)}
    assert {name for plan in plans for name in plan.weights} == USUAL_WEIGHTS.keys()
    assert {plan.members for plan in plans} == {1, 3, 5}
    assert plans == [drawn(seed) for seed in range(300)]


def test_fault_without_a_target_is_not_counted(tmp_path: Path) -> None:
    """With all members down, only a wall clock fault can be injected."""
    world = World(1, tmp_path)
    try:
        for name in world.names:
            world.lives.crash(name)
        struck = {
            name
            for faults in (WireFaults, MemberFaults, DiskFaults)
            for name, strike in faults(world).all().items()
            if strike()
        }
    finally:
        world.stop()
    assert struck == {"wall clock"}


def test_snapshot_corruption_counts_only_if_a_piece_was_corrupted(tmp_path: Path) -> None:
    """The fault is not counted while no snapshot data is being sent."""
    world = World(1, tmp_path)
    try:
        strike = DiskFaults(world).all()["spoilt snapshot"]
        for piece in (b"", b"some bytes"):
            assert not strike()
            world.wires._maybe_spoilt(SnapshotPiece(2, 1, 0, piece))
            world.run(2.0)
    finally:
        world.stop()
    assert world.faults == {"spoilt snapshot": 1}


@pytest.mark.nightly
def test_directed_schedules_fail_only_without_their_rule() -> None:
    """Each schedule also reports the failure that its rule or safeguard prevents."""
    run = simulation("--schedules")
    assert run.returncode == 0, run.stdout + run.stderr
    assert run.stdout.count("right  ") == len(SCHEDULES)


def test_every_rule_is_shown_to_be_needed() -> None:
    assert {rule.name for rule in fields(Rules)} <= {schedule.about for schedule in SCHEDULES.values()}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("name", "said"),
    [*FOUND_DURING_RUN.items(), *FOUND_AFTER_RUN.items()],
)
def test_disabled_safeguard_is_detected_by_its_check(name: str, said: str) -> None:
    """Shows that each check of events, chat and locks is able to fail."""
    run = simulation("--start", str(FIRST_SEED.get(name, 0)), "--seeds", "24", "--without", name)
    assert run.returncode == 1, run.stdout + run.stderr
    assert re.search(said, run.stdout), run.stdout


def test_every_safeguard_is_shown_to_be_needed() -> None:
    directed = {schedule.about for schedule in SCHEDULES.values()} - {rule.name for rule in fields(Rules)}
    found = directed | FOUND_DURING_RUN.keys() | FOUND_AFTER_RUN.keys()
    assert {care.name for care in fields(Care)} == found
