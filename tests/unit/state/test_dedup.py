"""Request deduplication: retries, reused ids, ids that are too old or too new, and eviction."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from random import Random

import pytest

from raftos.state import dedup
from raftos.state.command import Ok, Rejected, Result, encode_entry, encode_request
from raftos.state.domains import kv, quota
from tests.unit.enabling import enabled
from tests.unit.state.feeder import START_MS, Feeder, request_id

PUT = kv.Put("a", b"1")
MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS


def is_rejected(result: Result, code: str, words: str = "") -> bool:
    return isinstance(result, Rejected) and result.code == code and words in result.message


def write_count(feeder: Feeder) -> int:
    """Return how many times the key `a` was actually written."""
    return int(feeder.ask(kv.Get("a")).version)


def test_retry_returns_the_first_result(feeder: Feeder) -> None:
    request = (feeder.new_id(), PUT)
    first = feeder.send(request)
    feeder.do(kv.Put("b", b"1"))
    events = feeder.rows()["events"]
    assert feeder.send(request) == first
    assert write_count(feeder) == 1
    assert feeder.machine.revision == 2
    assert feeder.rows()["events"] == events


def test_retry_within_one_entry_returns_the_first_result(feeder: Feeder) -> None:
    request = (feeder.new_id(), PUT)
    results = feeder.send(request, (feeder.new_id(), kv.Put("b", b"1")), request, request)
    assert results[0] == results[2] == results[3] != results[1]
    assert write_count(feeder) == 1


def test_retry_returns_the_first_rejection(feeder: Feeder) -> None:
    request = (feeder.new_id(), kv.Put("a", b"1", expect_version=1))
    [first] = feeder.send(request)
    feeder.do(PUT)
    assert is_rejected(first, "conflict")
    assert feeder.send(request) == [first]


def test_stored_results_survive_a_restart(feeder: Feeder) -> None:
    batch = [(feeder.new_id(), kv.Put("a", bytes([number]))) for number in range(20)]
    first = feeder.send(*batch)
    feeder.reopen()
    assert [feeder.send(request)[0] for request in reversed(batch)] == list(reversed(first))
    assert write_count(feeder) == 20


@pytest.mark.parametrize("same_entry", [True, False])
def test_reused_id_with_another_body_is_a_conflict(feeder: Feeder, same_entry: bool) -> None:
    request = feeder.new_id()
    if same_entry:
        results = feeder.send((request, PUT), (request, kv.Put("a", b"2")))
    else:
        results = feeder.send((request, PUT)) + feeder.send((request, kv.Put("a", b"2")))
    assert isinstance(results[0], Ok)
    assert is_rejected(results[1], "conflict", "another command")
    assert feeder.ask(kv.Get("a")).value == b"1"


@pytest.mark.parametrize(
    ("created_after_ms", "words"),
    [
        (-10 * MINUTE_MS - 1, "before results are remembered"),
        (-10 * MINUTE_MS, None),
        (0, None),
        (MINUTE_MS, None),
        (MINUTE_MS + 1, "ahead of cluster time"),
    ],
)
def test_id_is_valid_from_ten_minutes_back_to_one_minute_ahead(
    feeder: Feeder, created_after_ms: int, words: str | None
) -> None:
    [result] = feeder.send((feeder.new_id(START_MS + created_after_ms), PUT))
    assert is_rejected(result, "expired", words) if words else isinstance(result, Ok)


def test_future_id_is_accepted_once_cluster_time_catches_up(feeder: Feeder) -> None:
    request = (feeder.new_id(START_MS + 2 * MINUTE_MS), PUT)
    assert is_rejected(feeder.send(request)[0], "expired", "ahead")
    feeder.now_ms += 2 * MINUTE_MS
    assert isinstance(feeder.send(request)[0], Ok)


@pytest.mark.parametrize("request_id", [b"", b"short", b"\xff" * 15, START_MS.to_bytes(6, "big") + b"x" * 11])
def test_id_of_wrong_length_is_rejected(feeder: Feeder, request_id: bytes) -> None:
    assert is_rejected(feeder.send((request_id, PUT))[0], "invalid", "16 bytes")


def test_late_retry_is_rejected_and_never_reapplied(feeder: Feeder) -> None:
    request = (feeder.new_id(), PUT)
    feeder.send(request)
    for _ in range(30):
        feeder.now_ms += MINUTE_MS
        feeder.apply(*[b""] * 63, feeder.entry((feeder.new_id(), kv.Put("b", b"1"))))
        [result] = feeder.send(request)
        late = feeder.now_ms - START_MS > dedup.REJECT_AFTER_MS
        assert is_rejected(result, "expired") if late else isinstance(result, Ok)
    assert write_count(feeder) == 1
    assert min(row[0] for row in feeder.rows()["requests"]) > 1


def test_eviction_by_count_advances_the_horizon(feeders: Callable[..., Feeder]) -> None:
    feeder = feeders(max_requests=50)
    sent = []
    for _ in range(100):
        feeder.now_ms += 1
        sent.append((feeder.new_id(), kv.Put("b", b"1")))
        feeder.send(sent[-1])
    kept = sum(len(dedup.split_ids(row[2])) for row in feeder.rows()["requests"])
    assert kept <= 50
    results = [feeder.send(request)[0] for request in sent]
    assert all(is_rejected(result, "expired") for result in results[: 100 - kept])
    assert all(isinstance(result, Ok) for result in results[100 - kept :])
    unsent = (feeder.new_id(START_MS + 100 - kept), PUT)
    assert is_rejected(feeder.send(unsent)[0], "expired")
    feeder.reopen()
    assert is_rejected(feeder.send(unsent)[0], "expired")
    assert feeder.machine.revision == 100


def test_entry_larger_than_the_table_is_applied(feeders: Callable[..., Feeder]) -> None:
    feeder = feeders(max_requests=10)
    batch = [(feeder.new_id(), PUT) for _ in range(40)]
    assert all(isinstance(result, Ok) for result in feeder.send(*batch))
    feeder.now_ms += 1
    assert isinstance(feeder.do(PUT)[0], Ok)
    assert is_rejected(feeder.send(batch[0])[0], "expired")


def test_client_with_a_fast_clock_does_not_block_others(feeders: Callable[..., Feeder]) -> None:
    """Its ids are not evicted early, so the horizon does not move into the future."""
    feeder = feeders(max_requests=50)
    feeder.send((feeder.new_id(START_MS + 5_000), PUT))
    for _ in range(80):
        feeder.now_ms += 1
        assert isinstance(feeder.do(PUT)[0], Ok)
    feeder.now_ms += 5_000
    feeder.do(PUT)
    assert len(feeder.rows()["requests"]) <= 50


def test_table_is_bounded_despite_future_ids(feeders: Callable[..., Feeder]) -> None:
    """At twice the limit, future ids are evicted too, and the horizon moves into the future."""
    feeder = feeders(max_requests=50)
    for _ in range(300):
        feeder.send((feeder.new_id(feeder.now_ms + 5_000), PUT))
    assert len(feeder.rows()["requests"]) <= 101
    assert is_rejected(feeder.do(PUT)[0], "expired")


def test_match_across_two_ids_is_ignored(feeder: Feeder) -> None:
    first, second = feeder.new_id(), feeder.new_id()
    row = first + second + bytes(8)
    assert dedup.split_ids(row) == [first, second]
    across = (first + second)[8:24]
    feeder.send((first, PUT), (second, PUT))
    assert dedup._position(row, second) == 1
    assert dedup._position(row, across) is None
    assert dedup._position(row, row[24:40]) is None


@pytest.mark.nightly
def test_a_quarter_million_ids_take_at_most_40_mb(feeder: Feeder) -> None:
    """Measures the table's own allocations in the worst case, with one request per entry."""
    ids = (request_id(START_MS, number) for number in range(dedup.MAX_REQUESTS))
    payloads = [encode_entry(START_MS, [encode_request(request, PUT)]) for request in ids]
    for at in range(0, len(payloads), 500):
        feeder.apply(*payloads[at : at + 500])
    del payloads
    assert len(feeder.machine._writer.requests) == dedup.MAX_REQUESTS
    feeder.machine.close()
    tracemalloc.start()
    feeder.machine = type(feeder.machine)(feeder.folder)
    used, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert used < 40_000_000, f"{used} bytes"


@pytest.mark.parametrize("ages_ms", [[(30, 10, 20)], [(10,), (30,), (20,)]], ids=["one-entry", "three"])
def test_evicted_ids_expire_whatever_their_creation_order(
    feeders: Callable[..., Feeder], ages_ms: list[tuple[int, ...]]
) -> None:
    feeder = feeders(max_requests=5)
    entries = [[(feeder.new_id(START_MS - age_ms), PUT) for age_ms in each] for each in ages_ms]
    for entry in entries:
        feeder.send(*entry)
    for _ in range(5):
        feeder.do(kv.Put("b", b"1"))
    for _ in range(2):
        assert all(is_rejected(result, "expired") for entry in entries for result in feeder.send(*entry))
        feeder.reopen()
    assert write_count(feeder) == 3


# Ids from a wall clock


@pytest.fixture
def late(feeders: Callable[..., Feeder]) -> Feeder:
    """A machine with a small table, whose cluster time lags by an hour."""
    feeder = feeders(max_requests=20)
    enabled(feeder.machine)
    feeder.ahead_ms = HOUR_MS
    return feeder


def wall_id(feeder: Feeder, offset_ms: int = 0) -> bytes:
    return feeder.new_id(feeder.now_ms + feeder.ahead_ms + offset_ms)


def pass_time(feeder: Feeder, time_ms: int) -> None:
    """Advance cluster time, and apply enough entries for one sweep."""
    feeder.now_ms += time_ms
    feeder.apply(feeder.entry(), *[b""] * dedup.SWEEP_INDEXES)


def spent_count(feeder: Feeder) -> int:
    return len(feeder.rows()["spent_requests"])


@pytest.mark.parametrize("ahead_ms", [2 * MINUTE_MS, HOUR_MS, 9_000 * HOUR_MS])
def test_wall_clock_id_is_accepted_after_an_outage_from_level_8(
    feeders: Callable[..., Feeder], ahead_ms: int
) -> None:
    old, new = feeders(), feeders()
    enabled(old.machine, 7)
    enabled(new.machine)
    old.ahead_ms = new.ahead_ms = ahead_ms
    assert is_rejected(old.send((wall_id(old), PUT))[0], "expired", "ahead of cluster time")
    request = (wall_id(new), PUT)
    first, again = new.send(request, request)
    assert isinstance(first, Ok)
    assert [again] == [first] == new.send(request)
    assert isinstance(new.do(PUT)[0], Ok)
    assert write_count(new) == 2


@pytest.mark.parametrize(
    ("offset_ms", "is_accepted"),
    [(-10 * MINUTE_MS - 1, False), (-10 * MINUTE_MS, True), (MINUTE_MS, True), (MINUTE_MS + 1, False)],
)
def test_wall_clock_has_the_same_window(late: Feeder, offset_ms: int, is_accepted: bool) -> None:
    [result] = late.send((wall_id(late, offset_ms), PUT))
    assert isinstance(result, Ok) if is_accepted else is_rejected(result, "expired", "Raftos-Time")


def test_wall_clock_id_is_not_reapplied_when_cluster_time_reaches_it(late: Feeder) -> None:
    request = (wall_id(late), PUT)
    late.send(request)
    for minute in range(1, 75):
        pass_time(late, MINUTE_MS)
        if minute % 20 == 0:
            late.reopen()
        [result] = late.send(request)
        assert isinstance(result, Ok) if minute <= 11 else is_rejected(result, "expired")
        assert spent_count(late) == (11 < minute <= 70)
    assert write_count(late) == 1


def test_spent_id_costs_other_requests_no_lookup(late: Feeder) -> None:
    late.send((wall_id(late), PUT))
    pass_time(late, 12 * MINUTE_MS)
    assert spent_count(late) == 1
    lowest, highest = late.machine._writer.requests.window(late.now_ms)
    assert lowest <= late.new_id(late.now_ms) <= highest


@pytest.mark.parametrize("ahead_ms", [30_000, 11 * MINUTE_MS, HOUR_MS])
def test_evicted_wall_clock_ids_do_not_expire_those_from_cluster_time(late: Feeder, ahead_ms: int) -> None:
    late.ahead_ms = ahead_ms
    for step_ms in [1] * 60 + [MINUTE_MS] * 12:
        pass_time(late, step_ms)
        results = late.send((wall_id(late), PUT), (late.new_id(late.now_ms - 1), PUT))
        assert all(isinstance(result, Ok) for result in results)
    assert len(late.machine._writer.requests) <= 20


def test_retry_gets_its_result_from_a_leader_with_a_wrong_clock(late: Feeder) -> None:
    """It must not be advised to use a new id."""
    request = (wall_id(late), PUT)
    first = late.send(request)
    for late.ahead_ms in (-HOUR_MS, 0, 99 * HOUR_MS):
        pass_time(late, 1)
        assert late.send(request) == first


def test_full_quota_rejects_only_new_wall_clock_ids(late: Feeder) -> None:
    late.ok(quota.Set(dedup.SPENT, 10))
    sent = []
    for _ in range(100):
        late.now_ms += 1
        sent.append((wall_id(late), PUT))
        [result, other] = late.send(sent[-1], (late.new_id(), kv.Put("b", b"1")))
        assert isinstance(other, Ok)
    assert is_rejected(result, "expired", dedup.SPENT)
    written = write_count(late)
    assert spent_count(late) == written <= 10 + 20
    pass_time(late, 60 * MINUTE_MS)
    assert all(is_rejected(result, "expired") for result in late.send(*sent[:written]))
    pass_time(late, 11 * MINUTE_MS)
    assert spent_count(late) == 0
    assert isinstance(late.send((wall_id(late), PUT))[0], Ok)


def test_duplicate_in_the_entry_that_lowers_the_quota_gets_the_first_result(late: Feeder) -> None:
    request = (wall_id(late), PUT)
    first, _, again = late.send(request, (late.new_id(), quota.Set(dedup.SPENT, 0)), request)
    assert isinstance(first, Ok)
    assert again == first


@pytest.mark.parametrize("seed", range(4))
def test_no_id_is_applied_twice_whatever_the_clocks_show(feeders: Callable[..., Feeder], seed: int) -> None:
    """A second machine applies the same log in one transaction, and must reach the same state."""
    random, log, sent = Random(seed), [], []
    feeder, follower = feeders(max_requests=8), feeders(max_requests=8)
    enabled(feeder.machine)
    enabled(follower.machine)
    for step in range(300):
        feeder.now_ms += random.choice([0, 1, 1, 900, 3 * MINUTE_MS])
        if step % 15 == 0:
            feeder.ahead_ms = random.choice([-60, 0, 1, 10, 22, 60]) * MINUTE_MS // 2
        sent.append((random.choice([feeder.new_id(), wall_id(feeder)]), kv.Put(f"k{step}", b"1")))
        log.append(feeder.entry(sent[-1], *random.choices(sent, k=10)))
        feeder.apply(log[-1])
    follower.apply(*log)
    versions = [item.version for item in feeder.ask(kv.List(limit=1000)).items]
    assert len(versions) > 150
    assert set(versions) == {1}
    assert feeder.rows() == follower.rows()
