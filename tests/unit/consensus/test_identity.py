"""A row for each rule of "One holder for each identity" in docs/decisions/consensus.md.

Member `a` has started at a new address. `b0` is the old address of member `b`, and `b1` its new one.
"""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from raftos.consensus.holders import Holders
from raftos.consensus.identity import GRACE_S, Mover, decide, proof_of_copy
from raftos.consensus.links.handshake import About, ProcessClaim
from raftos.consensus.links.inquiry import Objection, Reply
from raftos.consensus.raft.messages import Acknowledged

A = Mover("a", "a0", peers={"b", "c"}, voters={"a", "b", "c"})
SEEDED = replace(A, seeds={"a1", "b1", "c1"}, new_seeds={"b1", "c1"})
OF_FIVE = replace(A, peers={*"bcde"}, voters={*"abcde"})
OF_FOUR = replace(A, peers={*"bcd"}, voters={*"abcd"})
WITH_LEARNERS = replace(A, voters={"a", "c"})
OLD = {(each, f"{each}0") for each in "abcde"}
EARLY, LATE = GRACE_S - 0.1, GRACE_S

RUNNING = Objection("is already running")
JUST_DIED = Objection("is already running", is_final=False)
OUTDATED = Objection("has newer data", is_outdated=True)


def stayed(member, **fields):
    return Reply(member, f"{member}0", "original", **fields)


def moving(member):
    return Reply(member, f"{member}1", "moved", is_moving=True)


def apart(member):
    return Reply(member, f"{member}1", "moved", abandoned=OLD)


B, C = {"b0": stayed("b")}, {"c0": stayed("c")}
RULES = {
    "the original responds": (A, {"a0": stayed("a"), **B, **C}, 0, "stop"),
    "a final objection": (A, {"b0": stayed("b", objection=RUNNING), **C}, 0, "stop"),
    "outdated data": (A, {"b0": stayed("b", objection=OUTDATED)}, 0, "stop"),
    "the holder may just have died": (A, {"b0": stayed("b", objection=JUST_DIED), **C}, LATE, "wait"),
    "all peers respond": (A, B | C, 0, "move"),
    "a witness, within the grace period": (A, B, EARLY, "wait"),
    "a witness": (OF_FIVE, B, LATE, "move"),
    "a witness and a moving member": (A, {**B, "c1": moving("c")}, 0, "move"),
    "no peer responds": (A, {}, 3600, "wait"),
    "the only voter needs no learner": (replace(A, voters={"a"}), {}, LATE, "move"),
    "all have moved": (SEEDED, {"b1": moving("b"), "c1": moving("c")}, 0, "run apart"),
    "a moved majority, within the grace period": (SEEDED, {"b1": moving("b")}, EARLY, "wait"),
    "a moved majority": (SEEDED, {"b1": moving("b")}, LATE, "run apart"),
    "a moved half": (OF_FOUR, {"b1": moving("b")}, LATE, "wait"),
    "a learner makes no majority": (WITH_LEARNERS, {"b1": moving("b")}, LATE, "wait"),
    "the others run apart already": (SEEDED, {"b1": apart("b"), "c1": apart("c")}, 0, "run apart"),
    "two processes of one peer": (SEEDED, {"b1": moving("b"), **B, **C}, LATE, "wait"),
    "an original at an abandoned address": (SEEDED, {"b1": apart("b"), **C}, LATE, "wait"),
    "an original of 0.5.0 there": (SEEDED, {"b1": apart("b"), "c0": Reply("c")}, LATE, "wait"),
    "a seed at an abandoned address": (replace(A, seeds={"c0"}), {"b1": apart("b"), **C}, 0, "move"),
    "a seed was rejected as a copy": (SEEDED, {"b0": stayed("b", copies={"c1"})}, LATE, "wait"),
    "another copy was rejected": (SEEDED, {"b0": stayed("b", copies={"c2"})}, LATE, "move"),
    "a moved member at its old address": (SEEDED, {"b1": apart("b"), "b0": apart("b")}, LATE, "run apart"),
    "a moving member at its old address": (A, {"b0": apart("b"), "c0": moving("c")}, 0, "run apart"),
    "a late network has come up": (replace(A, is_address_outdated=True), B | C, LATE, "wait"),
}  # fmt: skip


@pytest.mark.parametrize(("mover", "replies", "waited_s", "action"), RULES.values(), ids=RULES)
def test_decision(mover, replies, waited_s, action):
    for ordered in (replies, dict(reversed(replies.items()))):
        assert decide(mover, ordered, waited_s).action == action


@pytest.mark.parametrize(
    ("reply", "stops"),
    [(stayed("b", objection=RUNNING), False), (stayed("b", objection=OUTDATED), True), (moving("a"), False)],
)
def test_linked_member_stops_only_for_proof(reply, stops):
    assert bool(proof_of_copy("a", {"b0": reply}, has_links=True)) == stops


def process(address, boot, index=9):
    return About(address=f"{address}:1", claim=ProcessClaim(boot, (1, index), False, None, False))


@pytest.fixture
def holders(tmp_path):
    made = Holders(tmp_path, SimpleNamespace(term_at=lambda _: 1))
    made.accept("b", process("b0", "original"))
    return made


def test_older_data_at_the_same_address_is_rejected_once_a_copy_was_seen(holders):
    older = process("b0", "copy", 8)
    assert holders.objection("b", older, None) is None
    holders.note_copy("b", older.address)
    holders.accept("b", process("b0", "restarted"))
    assert holders.objection("b", older, None).is_outdated
    assert holders.copies_to_report() == [("b", older.address)]


@pytest.mark.parametrize(("success", "index"), [(True, 19), (False, 9)])
def test_only_an_accepted_append_advances_a_position(holders, success, index):
    holders.observe("b", Acknowledged(term=1, next_index=20, success=success, reset=not success))
    assert holders.known["b"].position == (1, index)


@pytest.mark.parametrize("admitted", ["b", "rejoined", None])
def test_copy_is_not_reported_once_it_is_admitted_or_its_member_removed(holders, admitted):
    holders.note_copy("b", "b1:1")
    assert holders.copies_to_report() == [("b", "b1:1")]
    if admitted:
        holders.accept(admitted, process("b1", "copy"))
    else:
        del holders.known["b"]
    assert holders.copies_to_report() == []
