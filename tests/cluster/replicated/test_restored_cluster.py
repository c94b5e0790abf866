"""Replicas that stay open while their cluster is restored from a backup."""

import shutil

import pytest

from tests.cluster.harness.growing import Growing
from tests.cluster.replicated.classes import SeatsV1
from tests.cluster.replicated.faults import LIMIT_S
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]


def restore_in_place(cluster, backup, state_file):
    """Replace the only member's data. Its address and secret stay, so clients reconnect."""
    commands = Growing(cluster)
    home = cluster.dev.home(cluster.members[0])
    cluster.stop()
    shutil.rmtree(home.data)
    home.config_file.with_suffix(".begun").unlink()
    commands.ok("backup", "restore", backup, "--state-file", state_file)
    commands.ok("snapshot", "restore", state_file, "--config", home.config_file)
    cluster.start()


@pytest.mark.parametrize("idle", [1], indirect=True)
def test_open_replicas_notice_a_restore(cluster, tmp_path, caplog):
    with (
        cluster.client(timeout_s=LIMIT_S) as writer,
        cluster.client(timeout_s=LIMIT_S) as second_writer,
        cluster.client(timeout_s=LIMIT_S) as reader,
        cluster.client(timeout_s=LIMIT_S) as follower,
    ):
        seats = writer.replicated.open("seats", SeatsV1)
        seats.book("1A", "in the snapshot")
        writer.replicated.snapshot(seats)
        seats.book("1B", "in the log")
        saved = seats.owners()
        writer.backup.create(tmp_path / "backup")
        seats.book("1C", "lost")
        second_seats = second_writer.replicated.open("seats", SeatsV1)
        read_seats = reader.replicated.open("seats", SeatsV1)
        stale_seats = follower.replicated.stale(follower.replicated.open("seats", SeatsV1))
        assert stale_seats.owners()["1C"] == "lost"

        restore_in_place(cluster, tmp_path / "backup", tmp_path / "state")

        assert writer.replicated.show("seats").state == {"taken": {"1A": "in the snapshot"}}
        wait_until(
            "the stale handle reloads without a new record", lambda: stale_seats.owners() == saved, LIMIT_S
        )
        assert seats.book("1C", "ada")
        # The log is now as long as before, so a record's number does not reveal the restore.
        assert read_seats.owners() == saved | {"1C": "ada"}
        assert not second_seats.book("1C", "lost")
        wait_until("the stale handle follows again", lambda: stale_seats.owners().get("1C") == "ada", LIMIT_S)
    assert caplog.text.count("reloading") == 4
