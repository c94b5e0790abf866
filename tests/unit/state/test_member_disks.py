"""When the cluster requires encryption at rest."""

import pytest

from raftos.levels import LEVEL
from raftos.state.adoption import adopt
from raftos.state.command import Rejected
from raftos.state.domains import members
from raftos.state.snapshot import copied


def start(feeder, *disks):
    """Register one member for each disk. `None` has recorded nothing, as after an upgrade."""
    for number in range(len(disks)):
        feeder.ok(members.Register(f"m-{number}", f"n{number}", "", "", "1", LEVEL))
    for number, disk in enumerate(disks):
        if disk is not None:
            feeder.ok(members.RecordDisk(f"m-{number}", disk))


def is_required(feeder):
    return bool(feeder.machine.tallies[members.ENCRYPTION_REQUIRED])


@pytest.mark.parametrize(
    ("disks", "expected"),
    [
        (("encrypted",), True),
        (("encrypted", "encrypted"), True),
        (("encrypted", "plaintext"), True),
        (("encrypted", "undeclared"), False),
        (("encrypted", "encrypted", None), False),
        (("plaintext", "plaintext"), False),
    ],
)
def test_last_member_completes_the_conversion(feeder, disks, expected):
    start(feeder, *disks)
    assert is_required(feeder) == expected


def test_member_that_is_down_counts_until_it_is_removed(feeder):
    start(feeder, "encrypted", "undeclared")
    feeder.ok(members.Mark("m-1", state="down", expect_state="alive"))
    feeder.ok(members.RecordDisk("m-0", "encrypted"))
    assert not is_required(feeder)
    feeder.ok(members.Forget("m-1"))
    assert is_required(feeder)
    assert isinstance(feeder.do(members.RecordDisk("m-1", "encrypted"))[0], Rejected)


def test_rejected_join_does_not_delay_the_setting(feeder):
    start(feeder, None)
    feeder.ok(members.Announce("m-9", "n9", "", ""))
    assert feeder.ok(members.RecordDisk("m-0", "encrypted"))["is_required"]


def test_encrypted_founder_does_not_wait_for_the_others(feeder):
    start(feeder, None, None)
    assert feeder.ok(members.RecordDisk("m-0", "encrypted", is_encrypted_founder=True))["is_required"]


def test_setting_outlasts_the_last_encrypted_member(feeder):
    start(feeder, "encrypted", "plaintext")
    feeder.ok(members.Forget("m-0"))
    feeder.reopen()
    assert is_required(feeder)


def test_copy_has_the_setting_until_a_new_cluster_adopts_it(feeder, tmp_path):
    start(feeder, "encrypted")
    feeder.machine.save()
    assert feeder.machine.copy_to(tmp_path / "copy").requires_encryption
    adopt(tmp_path / "copy", "new")
    assert not copied(tmp_path / "copy").requires_encryption
