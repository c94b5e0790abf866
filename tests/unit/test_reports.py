"""The comparison of state hashes: which members are wrong, suspect, or merely at another index."""

from __future__ import annotations

import pytest

from raftos.member.health.reports import Verdict, compare_states, encode_report
from tests.unit.health_reports import A, B, C, Stamps, report

VOTERS = ("m1", "m2", "m3")


@pytest.mark.parametrize(
    ("noted", "wrong", "suspects"),
    [
        ([{64: A}, {64: A}, {64: A}], {}, {}),
        ([{64: A}, {65: B}, {66: C}], {}, {}),
        ([{64: A}, {64: A}, {64: B}], {"m3": Verdict(64, A)}, {}),
        ([{64: B}, {64: A}, {64: A}], {"m1": Verdict(64, A)}, {}),
        ([{64: A, 90: C}, {64: A, 70: B}, {64: B, 99: C}], {"m3": Verdict(64, A)}, {}),
        ([{64: A, 128: A}, {64: A, 128: A}, {64: A, 128: B}], {"m3": Verdict(128, A)}, {}),
        ([{64: A, 128: A}, {64: A, 128: A}, {64: B, 128: B}], {"m3": Verdict(64, A)}, {}),
        ([{64: A}, {64: B}], {}, {"m1": 64, "m2": 64}),
        ([{64: A}, {64: B}, {64: C}], {}, {"m1": 64, "m2": 64, "m3": 64}),
        ([{64: A}, {64: B}, {99: C}], {}, {"m1": 64, "m2": 64}),
        ([{64: A, 128: A}, {64: B, 128: B}, {128: A}], {"m2": Verdict(128, A)}, {}),
        ([{64: A}, {64: A}, {64: A}, {64: B}], {"m4": Verdict(64, A)}, {}),
        ([{64: A}], {}, {}),
    ],
)
def test_states_are_compared_at_every_shared_index(
    noted: list[Stamps], wrong: dict[str, Verdict], suspects: dict[str, int]
) -> None:
    """The hash of a majority of the voters is correct. m4 is a learner, which is checked too."""
    reports = {f"m{number}": report(stamps) for number, stamps in enumerate(noted, 1)}
    judged = compare_states(reports, VOTERS)
    assert judged.wrong == wrong
    assert judged.suspects == suspects


def test_learners_do_not_count_towards_the_majority() -> None:
    reports = {"m1": report({64: A}), "m2": report({64: B}), "m4": report({64: A}), "m5": report({64: A})}
    judged = compare_states(reports, VOTERS)
    assert not judged.wrong
    assert set(judged.suspects) == {"m1", "m2", "m4", "m5"}


def test_member_known_to_be_corrupt_is_ignored() -> None:
    reports = {"m1": report({64: A}), "m2": report({64: A}), "m3": report({64: B}, lost="it differs")}
    judged = compare_states(reports, VOTERS)
    assert judged.wrong == {}
    assert judged.suspects == {}


def test_full_report_is_small() -> None:
    """Reports are sent several times a second."""
    stamps = {64 * at: A for at in range(1, 66)}
    assert len(encode_report(report(stamps))) < 2_500


@pytest.mark.parametrize(
    ("hashes", "wrong"),
    [((A, A, B), set()), ((A, A, A, B), {"m4"}), ((A, B, B, B, C), {"m1", "m5"}), ((A, A, B, B), set())],
)
def test_majority_is_of_all_voters_not_of_those_responding(
    hashes: tuple[bytes, ...], wrong: set[str]
) -> None:
    reports = {f"m{number}": report({64: state_hash}) for number, state_hash in enumerate(hashes, 1)}
    judged = compare_states(reports, ("m1", "m2", "m3", "m4", "m5"))
    assert set(judged.wrong) == wrong
    assert bool(judged.suspects) == (not wrong)


def test_member_whose_rows_differ_is_wrong_despite_an_equal_hash() -> None:
    digests = {"m1": A, "m2": A, "m3": B}
    reports = {member: report({64: C}, digests=[(64, digest)]) for member, digest in digests.items()}
    assert compare_states(reports, VOTERS).wrong.keys() == {"m3"}


def test_half_of_the_voters_is_no_majority() -> None:
    assert not compare_states({"m1": report({64: A}), "m2": report({64: B})}, ("m1", "m2")).wrong
    halves = {f"m{number}": report({64: each}) for number, each in enumerate((A, A, B, B))}
    assert not compare_states(halves, halves.keys()).wrong
