"""Chat history from 0.3.0 is upgraded member by member, with the oldest and the newest Python."""

import time

import pytest

from raftos import Client
from raftos.levels import LEVEL
from tests.compat import releases
from tests.compat.releases import CURRENT, Installation, build
from tests.unit.state.chat_search_cases import CASES
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]


def test_old_messages_are_found_by_the_new_rules(installed, clone, tmp_path, monkeypatch):
    assert "conda-forge" in installed("python -VV")
    old, newest, home = build("69f7414", tmp_path / "old"), Installation(clone, clone / ".venv/bin"), tmp_path
    monkeypatch.setenv("RAFTOS_HOME", str(home))
    try:
        old.cli("dev", "start", "--detach", home=home)
        with Client(timeout_s=30) as client:
            client.chat.create("r")
            for _ in range(20):
                for text, _, _ in CASES:
                    client.chat.send("r", text, sender="ann")
            assert not client.chat.search("车站").items
            old.cli("dev", "stop", home=home)
            monkeypatch.setattr(releases, "VARIABLES", {"RAFTOS_SCAN_INTERVAL_MS": "1000"})
            newest.cli("dev", "start", "--detach", home=home)
            CURRENT.cli("dev", "restart", 2, home=home)
            wait_until("the new level is enabled", lambda: client.status().level == LEVEL)
            # Each member removes from its index what the others' Python may have added.
            for sequence in range(1, len(CASES) + 1):
                client.chat.redact("r", sequence, sender="ann")
            for node in client.status().nodes:
                with Client([node.endpoint]) as member:
                    check_search(member)
            time.sleep(5)  # Several content checks.
            assert not client.status().alarms
    finally:
        CURRENT.cli("dev", "stop", home=home, check=False)


def check_search(member):
    wait_until("old messages are indexed again", lambda: len(member.chat.search("车站").items) == 19)
    for text, hits, misses in CASES:
        for query in (*hits, *misses):
            found = [each.text for each in member.chat.search(query).items]
            assert found.count(text) == (19 if query in hits else 0), query
