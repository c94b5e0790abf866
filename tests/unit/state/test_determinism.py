"""The same log gives the same state, however it is batched and wherever the process restarts."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftos.state import dedup as requests
from raftos.state.command import encode_entry, encode_request
from raftos.state.domains import kv
from tests.unit.state.feeder import START_MS, Feeder, request_id
from tests.unit.state.random_logs import NO_OP, some_log


def feed(feeder: Feeder, log: list[bytes], cuts: list[int], *, reopen: bool = False) -> list[list[bytes]]:
    """Apply the log in batches that are split at `cuts`, and return all results."""
    results: list[list[bytes]] = []
    edges = [0, *sorted(cuts), len(log)]
    for start, end in pairwise(edges):
        results += feeder.apply(*log[start:end])
        if reopen:
            feeder.reopen()
    return results


@settings(max_examples=25, deadline=None)
@given(seed=st.integers(0, 10_000), cuts=st.lists(st.integers(0, 60), max_size=6))
def test_machines_agree_regardless_of_batching_and_restarts(
    tmp_path_factory: pytest.TempPathFactory, seed: int, cuts: list[int]
) -> None:
    folder: Path = tmp_path_factory.mktemp("agree")
    log = some_log(seed)
    singly, cut, restarted = (
        Feeder(folder / name, max_requests=25) for name in ("singly", "cut", "restarted")
    )
    expected = feed(singly, log, list(range(1, len(log))))
    assert feed(cut, log, cuts) == expected
    assert feed(restarted, log, cuts, reopen=True) == expected
    assert singly.rows() == cut.rows() == restarted.rows()
    assert singly.machine.state_hash == cut.machine.state_hash == restarted.machine.state_hash
    for feeder in (singly, cut, restarted):
        feeder.close()


def test_state_hash_distinguishes_different_logs(tmp_path: Path) -> None:

    def hash_of(name: str, *payloads: bytes) -> bytes:
        feeder = Feeder(tmp_path / name)
        feeder.apply(*payloads)
        feeder.close()
        return feeder.machine.state_hash

    def entry(value: bytes, number: int = 1, now_ms: int = START_MS) -> bytes:
        return encode_entry(now_ms, [encode_request(request_id(START_MS, number), kv.Put("a", value))])

    logs = {
        "base": [entry(b"1")],
        "value": [entry(b"2")],
        "id": [entry(b"1", number=2)],
        "time": [entry(b"1", now_ms=START_MS + 1)],
        "more": [entry(b"1"), NO_OP],
        "none": [],
    }
    hashes = {hash_of(name, *log) for name, log in logs.items()}
    assert len(hashes) == len(logs)


def test_cluster_time_never_goes_back(feeder: Feeder) -> None:
    """An entry from a leader whose clock is behind is applied at the previous cluster time."""
    feeder.do(kv.Put("a", b"1"))
    early = encode_entry(START_MS - 5_000, [encode_request(feeder.new_id(), kv.Put("b", b"1", ttl_ms=10))])
    feeder.apply(early)
    assert feeder.machine.time_ms == START_MS
    assert feeder.ask(kv.Get("b")).expires_ms == START_MS + 10


def test_out_of_order_entries_raise_before_any_change(feeder: Feeder) -> None:
    payload = feeder.entry((feeder.new_id(), kv.Put("a", b"1")))
    for indexes in ((0,), (2,), (1, 3), (1, 1)):
        with pytest.raises(ValueError, match="was due"):
            feeder.machine.apply([(index, payload) for index in indexes])
    assert feeder.machine.applied_index == 0
    assert feeder.machine.apply([]) == []


def test_old_requests_are_evicted_at_fixed_indexes(feeder: Feeder) -> None:
    """The log index triggers the sweep, so restarts do not affect when it runs."""
    feeder.do(kv.Put("a", b"1"))
    feeder.now_ms += requests.EVICT_AFTER_MS + 1
    feeder.apply(*[feeder.entry((feeder.new_id(), kv.Put("a", b"1")))] * (requests.SWEEP_INDEXES - 2))
    assert [row[0] for row in feeder.rows()["requests"]][:1] == [1]
    feeder.do(kv.Put("a", b"1"))
    assert 1 not in [row[0] for row in feeder.rows()["requests"]]
