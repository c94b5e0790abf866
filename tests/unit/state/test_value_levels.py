"""Values that older members reject need a feature level, or the members' states would diverge."""

import pytest

from raftos import levels
from raftos.state.domains import access, files
from raftos.state.domains.tasks.default_types import SetDefaults
from raftos.state.features import required_level


def commands_with(path):
    return [
        files.Begin(bytes(16), path),
        files.Commit(bytes(16), path, 0, "0" * 64),
        *(kind(path) for kind in (files.Mkdir, files.Loosen, files.Remove, files.Restore, files.Set)),
        *(kind(path, to="/f") for kind in (files.Move, files.Copy)),
        *(kind("/f", to=path) for kind in (files.Move, files.Copy, files.Restore)),
        files.Drop(path, 1, 1),
    ]


@pytest.mark.parametrize(("size_bytes", "level"), [(1024, levels.FILES_SINCE), (1025, levels.S3_KEYS_SINCE)])
def test_level_follows_the_length_of_a_path(size_bytes, level):
    for command in commands_with("/é".ljust(size_bytes - 1, "a")):
        assert required_level(command) == max(level, command.since), type(command)


@pytest.mark.parametrize(
    ("command", "level"),
    [
        (access.SetPolicy("p", write=("tasks",)), levels.POLICIES_SINCE),
        (access.SetPolicy("p", write=("compact",)), levels.COMPACT_GRANT_SINCE),
        (SetDefaults("pause"), levels.PAUSE_SINCE),
        (SetDefaults(), levels.KEEP_LOGS_SINCE),
    ],
)
def test_level_follows_grants_and_defaults(command, level):
    assert required_level(command) == level
