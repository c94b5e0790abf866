"""Stored logs of the built-in queues must always replay alike, and no checksum covers their code.

If one of these tests fails, add a version of the class. Never record a released version's log again.
"""

import pytest

from raftos import WorkQueue, WorkQueueV2, WorkQueueV3
from raftos.client.replicated import work_queue, work_queue_v2
from raftos.client.replicated.schema import schema_of
from tests.unit.replicated.queue_log import apply, first_state, read_log


@pytest.mark.parametrize("cls", [WorkQueue, WorkQueueV2, WorkQueueV3])
def test_recorded_log_gives_the_same_results_and_states(cls):
    schema = schema_of(cls)
    state = first_state(schema)
    succeeded = set()
    for line in read_log(schema):
        time_ms, call, result, _ = line
        assert apply(schema, state, time_ms, call) == line
        if not isinstance(result, str):
            succeeded.add(call[0])
    assert succeeded == schema.commands.keys()


def test_layout_of_version_2_is_unchanged():
    assert schema_of(WorkQueueV2).layout == "178bff6b93a952bc"


def test_limits_that_the_logs_do_not_reach_are_unchanged():
    assert work_queue.MAX_ITEMS == 200_000
    assert work_queue.MAX_BYTES == 16_777_216
    assert work_queue_v2.MAX_DELAY_S == 31_622_400
    assert work_queue_v2.MAX_RETAINED_KEYS == 200_000
    assert work_queue_v2.SHORT_REASON_BYTES == 50
    assert work_queue_v2.MAX_WAITERS == 1024
    assert work_queue_v2.MAX_LEASE_ID_CHARACTERS == 32
