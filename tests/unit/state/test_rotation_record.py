"""The stages of a rotation. In a script, `1BA` is member 1's report of the secrets B and A, in that order."""

from itertools import permutations

import pytest

from raftos.state.domains.authority import AuthorityLink, ReportSecrets, RotationRecord
from raftos.state.domains.authority.stages import after_report, after_restore, stage_of

ROUND_1 = "1A 1AB 2AB 3AB"
ROUND_2 = f"{ROUND_1} 1BA 2BA 3BA"
ROUND_3 = f"{ROUND_2} 1B 2B 3B"


def record_after(script, members="123", record=None):
    record = record or RotationRecord()
    for member, *ids in script.split():
        links = tuple(AuthorityLink(old, new, "", "", "") for old, new in permutations(ids, 2))
        record = after_report(record, ReportSecrets(member, tuple(ids), links), members)
    return record


@pytest.mark.parametrize(
    ("script", "current", "retired", "links", "is_rotating"),
    [
        pytest.param("1A 1AB 2A", "A", "", "", True, id="round 1 begins"),
        pytest.param(f"{ROUND_1} 1BA", "A", "", "AB", True, id="round 2 begins"),
        pytest.param(ROUND_2, "A", "", "AB", True, id="round 2 ends"),
        pytest.param(f"{ROUND_2} 1B", "B", "A", "AB", True, id="round 3 begins"),
        pytest.param(ROUND_3, "B", "A", "AB", False, id="all have confirmed"),
        pytest.param(f"{ROUND_1} 1BA 2BA 1B", "A", "", "AB", True, id="one missed round 2"),
        pytest.param("1A 1BA 2BA 1B", "A", "", "AB", True, id="one never reported"),
        pytest.param(f"{ROUND_1} 1A 2A 3A", "A", "", "", False, id="undone after round 1"),
        pytest.param(f"{ROUND_2} 1AB 2AB 3AB", "A", "", "AB", True, id="undecided"),
        pytest.param(f"{ROUND_2} 1AB 2AB 3AB 1A", "A", "B", "BA", True, id="undone after round 2"),
        pytest.param("1A 1AB 1BA 1AB 3A", "A", "", "AB", True, id="round 2 came too early"),
        pytest.param(f"{ROUND_2} 1BC 1BC 2CB", "B", "A", "AB BC", True, id="round 3 is the next round 1"),
        pytest.param(f"{ROUND_3} 1AB 2AB 3AB 1A", "B", "A", "AB", True, id="a retired secret stays so"),
        pytest.param("1BA 2BA", "", "", "", False, id="began before the record"),
        pytest.param(f"{ROUND_3} 1C", "C", "A", "AB", False, id="restored with another secret"),
        pytest.param("1A 1BC 2BC", "B", "", "", True, id="restored with two other secrets"),
        pytest.param("1A 1CB 2CB 1C 2C", "C", "", "", False, id="their second one was the old one"),
        pytest.param("1A 1X 1BA", "A", "", "AB", True, id="corrected to the file of round 2"),
    ],
)
def test_stages(script, current, retired, links, is_rotating):
    record = record_after(script)
    assert record.current == current
    assert record.retired == tuple(retired)
    assert [each.old_id + each.new_id for each in record.published_links] == links.split()
    assert record.is_rotating is is_rotating


@pytest.mark.parametrize(
    ("script", "stage"),
    [
        ("1A", "none"),
        ("1A 1AB 2AB", "round1"),
        (ROUND_1, "round1_done"),
        (f"{ROUND_1} 1BA 2BA", "round2"),
        (f"{ROUND_1} 1BA 2BA 1B", "round2"),
        (ROUND_2, "round2_done"),
        (f"{ROUND_2} 1B 2B", "round3"),
        (ROUND_3, "none"),
        (f"{ROUND_2} 1AB 2AB 3AB", "round1_done"),
        (f"{ROUND_1} 1A 2A 3A", "none"),
    ],
)
def test_stage_in_the_status(script, stage):
    assert stage_of(record_after(script), "123") == stage


def test_removed_member_delays_nothing():
    record = record_after("1B", members="12", record=record_after(f"{ROUND_1} 1BA 2BA 1B 2B"))
    assert record.retired == ("A",)
    assert not record.is_rotating


def test_backup_from_round_1_is_restored_with_the_new_secret():
    record = record_after("4B", members="4", record=record_after(ROUND_1))
    assert [each.old_id for each in record.links] == ["A"]


def test_wrong_secret_of_a_restore_can_be_corrected():
    assert record_after("1A 1X").replaced == "A"
    assert record_after("1A 1X 1A") == record_after("1A")


def test_cluster_that_is_created_in_round_1_finishes_like_any_other():
    new_cluster = RotationRecord(is_new_cluster=True)
    assert record_after(ROUND_3.removeprefix("1A "), record=new_cluster) == record_after(ROUND_3)


@pytest.mark.parametrize(("script", "links"), [("4A", []), ("4B", ["AB"]), ("4BA 4AB 4A", ["BA"])])
def test_backup_from_round_2_links_back_only_if_it_is_given_both_secrets(script, links):
    record = record_after(script, members="4", record=after_restore(record_after(ROUND_2)))
    assert [each.old_id + each.new_id for each in record.published_links] == links
