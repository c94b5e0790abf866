"""The map of features, the tables of parts and planted bugs, and what a change selects from them."""

import re

import pytest

from tests import features, nightly, selection
from tests.compat.releases import RELEASED
from tests.features import FEATURES, ROOT, feature_of, files_in, matches, source_files
from tests.planted.bugs import BUGS
from tests.selection import PARTS, fast_files, select_fast_tests, select_parts


def test_every_source_file_has_a_feature():
    assert [file for file in source_files() if not feature_of(file)] == []


def test_every_fast_test_is_selected_by_some_source():
    assert fast_files() - set(select_fast_tests(set(source_files()))) == set()


def test_features_name_existing_source_tests_and_parts():
    for name, feature in FEATURES.items():
        own = [file for file in source_files() if feature_of(file) == name]
        assert [each for each in feature.source if not any(matches(each, file) for file in own)] == [], name
        assert [each for each in feature.tests if not fast_files(each)] == [], name
        assert set() < set(feature.parts) <= PARTS.keys(), name


def test_manual_shows_the_current_map():
    assert features.PAGE.read_text() == features.updated_page(), "run python -m tests.features"


def test_parts_name_existing_paths_and_no_source():
    for name, part in PARTS.items():
        assert [path for path in (*part.covers, *part.paths) if not any(ROOT.glob(path))] == [], name
        assert not any(map(feature_of, part.covers)), f"name {name} in features.toml instead"


def test_every_test_file_is_run_by_exactly_one_part():
    runs = {file: [] for file in files_in("tests") if selection.is_test(file)}
    for name, part in PARTS.items():
        command = nightly.commands(name, part)[0]
        if command[: len(nightly.TESTS)] == nightly.TESTS:
            paths = tuple(f"{word}/" for word in command)
            for file, names in runs.items():
                if f"{file}/".startswith(paths) and not f"--ignore={file}/".startswith(paths):
                    names.append(name)
    assert {file: names for file, names in runs.items() if len(names) != 1} == {}


def test_release_part_follows_the_newest_release():
    assert nightly.commands("release", PARTS["release"])[0][-2:] == ["-k", RELEASED[-1]]


@pytest.mark.parametrize(
    ("file", "parts"),
    [
        ("raftos/state/domains/ledger/queries.py", {"ledger"}),
        ("raftos/state/domains/ledgers.py", {"compat", "upgrades"}),
        ("raftos/client/ledger.py", {"ledger"}),
        ("tests/damage/test_member.py", {"damage"}),
        ("tests/damage/test_chunks.py", {"chunks"}),
        ("tests/damage/mutations.py", {"damage"}),
        ("tests/unit/api/test_openapi.py", {"daemons"}),
        ("tests/unit/test_timers.py", set()),
        ("tests/unit/test_deleted.py", set()),
        ("LICENSE", set()),
    ],
)
def test_file_selects_its_parts(file, parts):
    assert selection.parts_for(file) == parts


@pytest.mark.parametrize(
    ("file", "parts"),
    [
        ("raftos/state/storage.py", {"disks", "damage", "power", "faults"}),
        ("raftos/node/checkpoints.py", {"disks", "damage", "power", "faults"}),
        ("raftos/state/snapshot.py", {"disks", "damage", "kills", "system"}),
        ("raftos/consensus/snapshots/manager.py", {"disks", "damage", "kills", "system"}),
        ("raftos/consensus/raft/replication.py", {"kills", "faults", "networks", "system"}),
    ],
)
def test_storage_and_consensus_select_their_fault_tests(file, parts):
    assert file in source_files()
    assert selection.parts_for(file) >= parts


def test_every_planted_bug_applies():
    assert [name for name, bug in BUGS.items() if not bug.applies(ROOT)] == []


def test_planted_bugs_name_tests_of_tox():
    for test in {test for bug in BUGS.values() for test in bug.tests}:
        file, *names = test.partition("[")[0].split("::")
        assert file in fast_files(), test
        if names:
            text = (ROOT / file).read_text()
            assert re.search(rf"{names[0]}\b", text), test
            assert not re.search(rf"@pytest.mark.nightly\n(@.*\n)*(async )?def {names[0]}\(", text), test


def test_file_selects_its_planted_bugs_and_the_tests_that_catch_them():
    for file in {bug.file for bug in BUGS.values()}:
        names = [name for name, bug in BUGS.items() if bug.file == file]
        assert select_parts({file})["planted"].modules == [["tests.planted", *names]]
        selected = select_fast_tests({file})
        for test in (test for name in names for test in BUGS[name].tests):
            assert test in selected or test.partition("::")[0] in selected, file
