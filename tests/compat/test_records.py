"""This version against the record of each release (`record.py`)."""

import json
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from raftos.levels import LEVEL
from raftos.state import db_files
from raftos.state.command import tag_of
from raftos.state.domains.table import DOMAINS
from raftos.state.machine import Machine
from raftos.state.tally import enabled_level
from tests.cluster.harness.daemons import running_cluster
from tests.compat import logs, stored_data, surface
from tests.compat.releases import CURRENT, FIRST, PREVIOUS, RECORDED, RECORDS, RELEASED, SECOND
from tests.compat.upgraded_clusters import assert_contents, started
from tests.waiting import wait_until

each_release = pytest.mark.parametrize("commit", RECORDED)


def each_release_nightly_except(*quick):
    commits = [pytest.param(each, marks=[pytest.mark.nightly] * (each not in quick)) for each in RECORDED]
    return pytest.mark.parametrize("commit", commits)


def each_record_with(text):
    commits = [each for each in RECORDED if text in (RECORDS / each / "expected.json").read_text()]
    return pytest.mark.parametrize("commit", commits)


@pytest.fixture
def home(commit, tmp_path):
    stored_data.unpack(RECORDS / commit / "home.tar.xz", tmp_path / "home")
    return tmp_path / "home"


@each_release_nightly_except(FIRST, PREVIOUS)
def test_data_directories_open_by_a_plain_start(commit, home, tmp_path):
    with started(home, "dev", "start"):
        for member in range(3):
            assert_contents(commit, stored_data.Api(home, member))
        if "secrets/list" in (RECORDS / commit / "expected.json").read_text():
            secret = CURRENT.cli("secret", "get", stored_data.SECRET_NAME, home=home)
            assert secret.strip() == stored_data.SECRET_VALUE
    logs.machine_at(tmp_path / "fresh", LEVEL).close()
    for number in (1, 2, 3):
        data = home / "dev" / "data" / f"n{number}" / "data"
        assert schema_in(data / "state") == schema_in(tmp_path / "fresh")
        cluster_id = json.loads((data / "identity.json").read_text())["cluster_id"]
        with closing(Machine(data / "state", cluster_id=cluster_id)) as machine:
            machine.check()


def schema_in(folder):
    with closing(sqlite3.connect(db_files.current_file(folder))) as db:
        return sorted(" ".join(sql.split()) for (sql,) in db.execute("SELECT sql FROM sqlite_schema") if sql)


@pytest.mark.nightly
@each_record_with(stored_data.KEPT_TASK)
def test_kept_output_is_read_without_the_nodes_copy(home):
    folders = list(home.glob("dev/data/*/data/agent/output"))
    assert folders
    for folder in folders:
        shutil.rmtree(folder)
    with started(home, "dev", "start"):
        assert CURRENT.cli("logs", stored_data.KEPT_TASK, home=home) == f"{stored_data.KEPT_OUTPUT}\n"


@pytest.mark.nightly
@pytest.mark.parametrize("commit", RELEASED[RELEASED.index("dc556d9") :])
def test_replicated_instance_continues_from_its_snapshot_and_log(home):
    with started(home, "dev", "start"):
        booked = CURRENT.run("python", "-c", stored_data.BOOK_SEATS, "2A", "2B", home=home)
    assert booked.stdout == b"1A 1B 2A 2B\n"


@pytest.mark.nightly
@each_record_with(stored_data.RESULT_ORIGIN)
def test_result_stays_up_to_date(home):
    with started(home, "dev", "start"):
        report = stored_data.update_counts(CURRENT, home)
    assert "No item needs to run.\nOther items: 1 up to date." in report


@each_release
@pytest.mark.nightly
def test_snapshot_file_is_restored(commit, home, tmp_path):
    with started(tmp_path / "new", "snapshot", "restore", home / "saved.snapshot", "--nodes", "1"):
        assert_contents(commit, stored_data.Api(tmp_path / "new"), with_files=False)


@pytest.mark.parametrize("commit", [each for each in RECORDED if each != FIRST])
def test_schema_of_a_released_level_is_frozen(home, tmp_path):
    state = home / "dev/data/n1/data/state"
    with closing(sqlite3.connect(db_files.current_file(state))) as db:
        logs.machine_at(tmp_path / "fresh", enabled_level(db)).close()
    assert schema_in(tmp_path / "fresh") == schema_in(state), "put the change into a new migration"


def replay_marks(commit):
    """`tox` replays the first and the last release, and CI also those in between."""
    if commit not in RELEASED:
        return [pytest.mark.nightly]
    return [] if commit in {FIRST, PREVIOUS} else [pytest.mark.slow]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("commit", [pytest.param(each, marks=replay_marks(each)) for each in RECORDED])
@pytest.mark.parametrize(
    "is_sample", [True, pytest.param(False, marks=pytest.mark.nightly)], ids=["sample", "all"]
)
def test_logs_replay_to_the_recorded_hashes(commit, is_sample, tmp_path):
    """From index 1, and from a snapshot taken in the middle."""
    for number, log in enumerate(logs.load(RECORDS / commit / "logs.msgpack.xz")):
        if (
            is_sample and number % 16 and len(log.entries) < 500
        ):  # Most of the time goes into creating states.
            continue
        machine = logs.machine_at(tmp_path / str(number), log.level)
        try:
            for index, (payload, expected) in enumerate(zip(log.entries, log.hashes, strict=True), 1):
                results = machine.apply([(index, payload)])
                assert machine.state_hash == expected, (log.name, index, payload[:300], results)
                if index == len(log.entries) // 2 > 4:
                    old, machine = machine, Machine(tmp_path / f"{number}-copy")
                    with closing(old):
                        old.copy_to(machine.folder / db_files.INCOMING_NAME)
                    machine.replace(machine.folder / db_files.INCOMING_NAME)
        finally:
            machine.close()


def test_logs_contain_every_command_of_level_2():
    entries = [
        each for log in logs.load(RECORDS / SECOND / "logs.msgpack.xz") for each in log.entries if each
    ]
    found = {command["type"] for each in entries for _, command in msgspec.msgpack.decode(each)[-1]}
    assert {
        tag_of(kind) for domain in DOMAINS for kind in domain.commands if kind.since <= 2
    } - found == set()


def test_error_texts_that_level_2_hashes_are_unchanged():
    recorded = (RECORDS / SECOND / "errors.txt").read_text().splitlines()
    assert set(recorded) - set(surface.error_lines()) == set()


@pytest.fixture(scope="module")
def current_surface(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("surface"), 1) as cluster:
        cluster.start()
        wait_until(
            "the scheduler's metrics",
            lambda: b"raftos_agents_down" in cluster.request(cluster.members[0], "/metrics").body,
        )
        bodies = [
            cluster.request(cluster.members[0], path).body.decode() for path in ("/openapi.json", "/metrics")
        ]
    return surface.lines(*bodies)


def has_python_name(line):
    """Whether a recorded name still accepts its recorded parameters."""
    _, name, *parameters = line.split()
    value = surface.resolve(name)
    if not parameters and surface.signature(value)[:1] == ["self"]:
        return True  # It overrides a method of a built-in class, whose signature was not recorded.
    return value is not surface.MISSING and surface.accepts(surface.signature(value), parameters)


def test_public_surface_loses_only_what_was_removed_on_purpose(current_surface):
    """Each line of `removed.txt` needs an upgrade step in the changelog."""

    def holds(line):
        return has_python_name(line) if line.startswith("python ") else line in current_surface

    recorded = (RECORDS / PREVIOUS / "surface.txt").read_text().splitlines()
    removed = Path(__file__).with_name("removed.txt").read_text().splitlines()
    assert [line for line in recorded if not holds(line)] == removed
