"""Real members notify a receiver of their alarms, without a task or a quorum."""

import json
from contextlib import ExitStack

import pytest

from tests.cluster.harness.disks import fill, mounted
from tests.receiver import HANG, SECRET, receiving
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400)]


@pytest.fixture
def receiver(monkeypatch):
    with receiving() as receiver:
        monkeypatch.setenv("RAFTOS_ALARM_WEBHOOK", receiver.webhook)
        monkeypatch.setenv("RAFTOS_HEARTBEAT_URL", receiver.heartbeat_url)
        yield receiver


def assert_urls_are_secret(cluster):
    for member in cluster.members:
        assert SECRET not in cluster.log(member)
        assert SECRET not in cluster.dev.home(member).config_file.read_text()
        assert SECRET.encode() not in cluster.request(member, "/metrics").body
        assert SECRET not in json.dumps(cluster.status(member))
    assert SECRET not in cluster.cli("audit").output


@pytest.mark.root
def test_receiver_learns_of_four_faults_and_of_the_end_of_each(receiver, idle, tmp_path):
    def wait_for(alarm, node, *statuses):
        wait_until(f"{alarm} {statuses}", lambda: receiver.statuses(alarm, node) == list(statuses), 90)

    with ExitStack() as stack:
        for member in idle.members:
            idle.configure(member, tasks=False)
            stack.enter_context(mounted(idle.dev.home(member).data, "size=200m"))
        stack.callback(idle.kill, *idle.members)
        idle.start()
        wait_until("a heartbeat", lambda: receiver.heartbeats, 60)
        first = idle.leader()
        full, other = idle.followers()
        filler = idle.dev.home(full).data / "filler"
        assert idle.cli("backup", "create", "--new-target", str(tmp_path / "backups")).exit_code == 0
        with idle.client() as client:
            client.backup.set_max_age(1)
        fill(filler, spare_bytes=5 << 20)
        wait_for("BACKUP_OVERDUE", None, "began")
        wait_for("DISK_FULL", full.name, "began")
        heartbeats = receiver.heartbeats
        filler.unlink()
        wait_for("DISK_FULL", full.name, "began", "ended")

        idle.kill(first)
        wait_for("DOWN", first.name, "began")
        assert receiver.statuses("NO_QUORUM") == [], "an election is no lost quorum"
        second = idle.leader()
        idle.kill(second)
        wait_for("NO_QUORUM", None, "began")
        assert receiver.heartbeats == heartbeats

        idle.start(first, second)
        with idle.client(other, full) as client:
            client.backup.set_max_age(86_400)
        wait_for("NO_QUORUM", None, "began", "ended")
        wait_for("DOWN", first.name, "began", "ended")
        wait_for("BACKUP_OVERDUE", None, "began", "ended")
        wait_until("the next heartbeat", lambda: receiver.heartbeats > heartbeats, 90)
        assert_urls_are_secret(idle)


def test_command_tests_every_member_and_doctor_reports_a_bad_receiver(receiver, cluster):
    assert cluster.cli("alarm", "test").exit_code == 0
    assert sorted(each["member"] for each in receiver.messages if each["status"] == "test") == [
        "n1",
        "n2",
        "n3",
    ]
    for status, cause in ((HANG, "did not respond"), (302, "redirect"), (500, "status 500")):
        receiver.status = status
        tested = cluster.cli("alarm", "test")
        assert tested.exit_code == 1
        assert cause in tested.output
        doctor = cluster.cli("doctor")
        assert doctor.exit_code == 1
        assert cause in doctor.output
        assert SECRET not in tested.output + doctor.output
    assert_urls_are_secret(cluster)
    receiver.status = 200
    assert cluster.cli("alarm", "test").exit_code == 0
    assert "alarm_webhook" not in cluster.cli("doctor").output


def test_doctor_reports_an_alarm_trigger_that_no_node_can_run(idle):
    for member in idle.members:
        idle.configure(member, tasks=False)
    idle.start()
    idle.settle()
    assert idle.cli("trigger", "add", "page", "--alarm", "DOWN", "--", "true").exit_code == 0
    assert "no node can run it" in idle.cli("doctor").output
    tested = idle.cli("alarm", "test")
    assert tested.exit_code == 1
    assert "is not set" in tested.output
    idle.stop(idle.members[0])
    idle.configure(idle.members[0], tasks=True)
    idle.start(idle.members[0])
    wait_until("a node can run it", lambda: "no node can run it" not in idle.cli("doctor").output)
