"""Configuration changes affect one member each and are idempotent."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftos.consensus.configuration import (
    CONFIGURATION,
    MAX_PEERS,
    MAX_REMOVED,
    Add,
    Change,
    Configuration,
    Peer,
    Promote,
    Remove,
    Standing,
    apply_change,
    decode,
    encode,
)
from raftos.errors import Conflict, InvalidInput, LimitReached, NotFound, RaftosError


def three() -> Configuration:
    return Configuration(tuple(Peer(name, f"127.0.0.1:{at}") for at, name in enumerate("abc", 4001)))


JOIN = Add("d", "127.0.0.1:4004", Standing.JOINING)


def test_added_member_starts_as_a_learner() -> None:
    after = apply_change(three(), JOIN)
    assert after.voters == ("a", "b", "c")
    assert after.learners == ("d",)


def test_promoted_learner_votes_and_keeps_its_address() -> None:
    after = apply_change(apply_change(three(), JOIN), Promote("d"))
    assert after.voters == ("a", "b", "c", "d")
    assert after.peer("d") == Peer("d", "127.0.0.1:4004")


def test_removed_id_is_retained_and_cannot_rejoin() -> None:
    after = apply_change(three(), Remove("b"))
    assert after.voters == ("a", "c")
    assert after.removed == ("b",)
    with pytest.raises(Conflict, match="under a new id"):
        apply_change(after, Add("b", "127.0.0.1:4002", Standing.JOINING))


@pytest.mark.parametrize("change", [JOIN, Promote("d"), Remove("c")])
def test_changes_are_idempotent(change: Change) -> None:
    once = apply_change(apply_change(three(), JOIN), change)
    assert apply_change(once, change) == once


@pytest.mark.parametrize(
    ("change", "refusal"),
    [
        (Add("d", "x:1", Standing.VOTER), InvalidInput),
        (Add("d" * 65, "h:1", Standing.JOINING), InvalidInput),
        (Add("d e", "h:1", Standing.JOINING), InvalidInput),
        (Add("d", "nowhere", Standing.LEARNER), InvalidInput),
        (Add("d", "h:0", Standing.LEARNER), InvalidInput),
        (Add("d", "h:65536", Standing.LEARNER), InvalidInput),
        (Add("d", "h" * 256 + ":1", Standing.LEARNER), InvalidInput),
        (Promote("x"), NotFound),
        (Remove("x"), NotFound),
    ],
)
def test_invalid_change_is_rejected(change: Change, refusal: type[RaftosError]) -> None:
    with pytest.raises(refusal):
        apply_change(three(), change)


def test_last_voter_cannot_be_removed() -> None:
    """A learner cannot run the cluster alone."""
    alone = apply_change(Configuration((Peer("a", "127.0.0.1:1"),)), JOIN)
    with pytest.raises(Conflict, match="last voter"):
        apply_change(alone, Remove("a"))


def test_member_count_and_removed_ids_are_bounded() -> None:
    full = Configuration(tuple(Peer(f"m{at:03}", "h:1") for at in range(MAX_PEERS)))
    with pytest.raises(LimitReached):
        apply_change(full, Add("z", "h:1", Standing.LEARNER))
    many = Configuration(three().peers, tuple(f"old{at}" for at in range(MAX_REMOVED)))
    assert apply_change(many, Remove("a")).removed[-2:] == (f"old{MAX_REMOVED - 1}", "a")
    assert len(apply_change(many, Remove("a")).removed) == MAX_REMOVED


ids = st.sampled_from("abcdef")
changes = st.one_of(
    st.builds(Add, ids, st.just("h:1"), st.sampled_from([Standing.JOINING, Standing.LEARNER])),
    st.builds(Promote, ids),
    st.builds(Remove, ids),
)


@given(st.lists(changes, max_size=12))
def test_quorums_of_consecutive_configurations_overlap(asked: list[Change]) -> None:
    """Consecutive configurations differ by at most one voter, and each survives encoding."""
    present = three()
    for change in asked:
        try:
            after = apply_change(present, change)
        except RaftosError:
            continue
        assert len(set(present.voters) ^ set(after.voters)) <= 1
        assert list(after.peers) == sorted(after.peers, key=lambda peer: peer.id)
        assert not {peer.id for peer in after.peers} & set(after.removed)
        command = encode(after)
        assert command[0] == CONFIGURATION
        assert decode(command) == after
        present = after


@pytest.mark.parametrize("change", [JOIN, Promote("d")])
def test_removed_ids_survive_later_changes(change: Change) -> None:
    """Otherwise a removed member could rejoin under its id, and would not be notified of its removal."""
    after = apply_change(apply_change(three(), Remove("b")), JOIN)
    assert apply_change(after, change).removed == ("b",)
