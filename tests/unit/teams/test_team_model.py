"""Admins, owners, members, readers, outsiders, tokens and tasks get exactly what the model allows."""

from random import Random

import pytest
from structlog.testing import capture_logs

from tests.unit.teams.people_steps import Steps
from tests.unit.teams.world import running_world

WEIGHTS = {
    Steps.write_file: 10,
    Steps.move_file: 8,
    Steps.remove_file: 3,
    Steps.restore_file: 3,
    Steps.purge_folder: 2,
    Steps.read_history: 5,
    Steps.search_files: 2,
    Steps.write_object: 4,
    Steps.read_object: 3,
    Steps.use_key: 3,
    Steps.use_etcd: 3,
    Steps.use_secret: 3,
    Steps.use_chat: 3,
    Steps.read_events: 1,
    Steps.add_member: 4,
    Steps.remove_member: 2,
    Steps.change_policies: 2,
    Steps.create_personal_token: 1,
    Steps.create_team_token: 2,
    Steps.start_task: 2,
    Steps.reuse_user_name: 1,
    Steps.reuse_team_name: 1,
}


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "home"))
    for variable in ("RAFTOS_TOKEN_FILE", "RAFTOS_CONTEXT"):
        monkeypatch.delenv(variable, raising=False)
    with capture_logs(), running_world(tmp_path) as made:  # The member would log to the CLI's stdout.
        yield made


def play(world, seed, rounds):
    """Take every step as often as its weight says in each round, in random order."""
    steps = Steps(world, Random(seed))
    deck = [step for step, weight in WEIGHTS.items() for _ in range(weight * rounds)]
    steps.random.shuffle(deck)
    try:
        steps.set_up()
        for step in deck:
            step(steps)
    except AssertionError as error:
        error.add_note("\n".join(["The last requests:", *steps.log[-25:]]))
        raise
    return steps.outcomes


def test_every_step_agrees_with_the_model(world):
    outcomes = play(world, seed=0, rounds=1)
    assert outcomes["fs cat --version", False], "no reader met a hidden version"


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", range(1, 11))
def test_long_runs_agree_with_the_model(world, seed):
    outcomes = play(world, seed, rounds=6)
    assert outcomes["fs cat --version", False], "no reader met a hidden version"
    for request in ("fs put", "fs mv", "s3 PUT", "s3 GET", "kv put", "etcd", "secret set", "team add"):
        assert outcomes[request, True], request
        assert outcomes[request, False], request
