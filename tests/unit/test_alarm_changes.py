"""Which changes of alarms become due for the webhook, and what their messages say."""

import json

import pytest

from raftos.member.health.alarms import LEADERLESS
from raftos.member.health.notify.changes import Change, ChangeTracker, Observation
from raftos.member.health.notify.messages import encode_message
from raftos.rpc.cluster import Alarm
from tests.unit.api.harness import members_config

FULL = Alarm("DISK_FULL", "full", "n2")
SERVICE = Alarm("SERVICE_DOWN", "down")


class Sender:
    def __init__(self):
        self.tracker = ChangeTracker(lagging_after_s=10)
        self.now_s = 0

    def see(self, for_s, role, *alarms, is_delivered=True, **more):
        """Observe the same for a while, and return what was sent meanwhile."""
        sent = []
        for _ in range(for_s):
            self.now_s += 1
            self.tracker.observe(Observation(role, alarms, **more), self.now_s, self.now_s * 1000)
            for change in list(self.tracker.due.values()) if is_delivered else ():
                self.tracker.mark_sent(change)
                sent.append((change.alarm.alarm, change.is_active))
        return sent


def test_alarm_begins_and_ends_once_although_it_flickers():
    sender = Sender()
    assert sender.see(5, "leader", FULL) == []
    assert sender.see(5, "leader") == []
    assert sender.see(60, "leader", FULL) == [("DISK_FULL", True)]
    assert sender.see(5, "leader") == []
    assert sender.see(60, "leader", Alarm("DISK_FULL", "other words", "n2")) == []
    assert sender.see(60, "leader") == [("DISK_FULL", False)]
    assert sender.see(60, "leader", FULL) == [("DISK_FULL", True)]


def test_short_elections_send_nothing():
    sender = Sender()
    for _ in range(3):
        assert sender.see(25, "leaderless", LEADERLESS, FULL) == []
        assert sender.see(2, "follower") == []
    assert sender.see(35, "leaderless", LEADERLESS, rank=1) == []
    assert sender.see(600, "leaderless", LEADERLESS, rank=1) == [("NO_QUORUM", True)]


def test_new_leader_repeats_no_beginning_and_ends_only_what_it_can_see():
    old = Sender()
    old.see(20, "leader", FULL, SERVICE)
    new = Sender()
    new.tracker.merge(old.tracker.sent.values())
    assert new.see(100, "leaderless") == []
    assert new.see(35, "leader", FULL) == []
    assert new.see(100, "leader", SERVICE, unpolled={"n2"}) == []
    assert new.see(20, "leader") == [("DISK_FULL", False), ("SERVICE_DOWN", False)]


def test_alarm_that_ends_while_the_receiver_fails_is_still_reported():
    sender = Sender()
    sender.see(20, "leader", FULL, is_delivered=False)
    sender.see(20, "leader", is_delivered=False)
    assert sender.see(20, "leader") == [("DISK_FULL", True), ("DISK_FULL", False)]


def test_record_from_a_member_whose_clock_is_ahead_causes_no_repeats():
    sender = Sender()
    ahead = Change(FULL, True, 10**9)
    sender.tracker.merge([ahead])
    assert sender.see(20, "leader") == [("DISK_FULL", False)]
    sender.tracker.merge([ahead])
    assert sender.see(20, "leader") == []


@pytest.mark.parametrize(
    "name", ["<!channel>", "@all", "a\n```\n@all", "`````[x](y)", "&lt;", "é" * 9_000], ids=len
)
def test_names_stay_text(tmp_path, name):
    config = members_config(tmp_path, ["n1"], "n1")
    message = json.loads(encode_message(config, "began", Alarm("DOWN", name, name), 1))
    assert message["node"] == name
    opening, line, closing = message["text"].split("\n")
    assert opening == closing == "```"
    assert "``" not in line
    assert "<" not in line
    assert len(line) < 4_000
