"""A fault would be frozen into the level with the next release."""

import random
from contextlib import closing

from raftos.levels import LEVEL
from raftos.state.command import encode_entry, encode_request
from tests.compat import logs


def test_no_command_of_this_level_faults_on_random_fields(tmp_path):
    with closing(logs.machine_at(tmp_path, LEVEL)) as machine:
        for now_ms, command in enumerate(logs.any_commands(random.Random(1)), 1_700_000_000_000):
            request = encode_request(now_ms.to_bytes(6, "big") + bytes(10), command)
            machine.apply([(machine.applied_index + 1, encode_entry(now_ms, [request]))])
            assert machine.faults == 0, command
