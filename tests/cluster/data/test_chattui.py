"""The chat TUI in a real terminal, while the member that it follows and the leader are killed."""

from __future__ import annotations

import re
import signal

import pytest

from raftos.dev.cluster import Member
from tests.cluster.harness.daemons import Cluster
from tests.unit.cli.terminal import RAFTOS, Terminal
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]

ALT_ENTER, CTRL_Q, ENTER = "\x1b\r", "\x11", "\r"
FOLLOWS = re.compile(r"following (n\d), \d+\.\d s behind")


def terminal(cluster: Cluster, *arguments: str, **environment: str) -> Terminal:
    home = {"RAFTOS_HOME": str(cluster.directory / "home"), "RAFTOS_USER": "ada", "RAFTOS_ENDPOINTS": ""}
    return Terminal([*RAFTOS, "chat", "tui", *arguments], home | environment)


def followed(cluster: Cluster, chat: Terminal, *, but: Member | None = None) -> Member:
    """Wait until the footer names a connected member other than `but`, and return that member."""

    def names_one(seen: str) -> bool:
        found = FOLLOWS.search(seen)
        return found is not None and (but is None or found[1] != but.name)

    found = FOLLOWS.search(chat.wait_until(names_one, "member followed"))
    assert found
    return next(member for member in cluster.members if member.name == found[1])


def say(cluster: Cluster, text: str) -> None:
    """Post a message as bob, with a timeout that outlasts an election."""
    assert cluster.cli("chat", "send", "general", text, "--as", "bob", "--timeout", "20").exit_code == 0


def texts(cluster: Cluster) -> list[tuple[str, str]]:
    with cluster.client() as client:
        return [(message.sender, message.text) for message in client.chat.history("general")]


@pytest.fixture
def room(cluster: Cluster) -> Cluster:
    """Three members and a room in which bob has said hello."""
    assert cluster.cli("chat", "create", "general").exit_code == 0
    say(cluster, "hello, ada")
    return cluster


def kill_and_post(cluster: Cluster, chat: Terminal, victim: Member, text: str) -> None:
    """Kill a member, post from the TUI and as bob, wait for both messages, and restart the member."""
    cluster.kill(victim)
    chat.type(text + ENTER)
    say(cluster, f"bob on {text}")
    chat.wait_until(lambda seen: seen.count(f"bob on {text}") == 1, "message of bob")
    chat.wait_until(lambda seen: seen.count(text) == 2 and "sending" not in seen, "own message")
    cluster.start(victim)


def test_tui_survives_loss_of_its_member_and_the_leader(room: Cluster) -> None:
    """Messages keep arriving, and text typed during a failover is sent exactly once."""
    with terminal(room, "general") as chat:
        chat.wait_for("hello, ada")
        victim = followed(room, chat)
        kill_and_post(room, chat, victim, "first loss")
        assert followed(room, chat, but=victim) is not victim
        kill_and_post(room, chat, room.leader(), "second loss")
        followed(room, chat)
        chat.type(CTRL_Q)
        assert chat.end() == 0
        assert "Traceback" not in chat.raw.decode(errors="replace")
    messages = texts(room)
    assert sorted(messages) == sorted(
        [("bob", "hello, ada")]
        + [(who, text) for each in ("first loss", "second loss") for who, text in
           (("ada", each), ("bob", f"bob on {each}"))]
    )  # fmt: skip


def test_footer_shows_failover_and_reconnecting(room: Cluster) -> None:
    with terminal(room, "general") as chat:
        victim = followed(room, chat)
        room.kill(victim)
        chat.wait_until(lambda seen: f"{victim.name} is gone; following n" in seen, "change of member")
        room.kill(*(member for member in room.members if member is not victim))
        chat.wait_for("reconnecting ...")
        chat.type("in the dark" + ENTER)
        chat.wait_for("sending")
        chat.type("still awake")
        chat.wait_for("still awake")
        room.start()
        followed(room, chat)
        chat.wait_until(lambda seen: "sending" not in seen and "not sent" not in seen, "acknowledgement")
        chat.signal(signal.SIGTERM)
        assert chat.end() == 128 + signal.SIGTERM
    assert texts(room) == [("bob", "hello, ada"), ("ada", "in the dark")]


def test_no_color_disables_colours(room: Cluster) -> None:
    """Also, Alt-Enter inserts a line break and Enter sends."""
    with terminal(room, "general", NO_COLOR="1") as chat:
        chat.wait_for("hello, ada")
        chat.type("two" + ALT_ENTER + "lines")
        chat.wait_for("lines")
        assert texts(room) == [("bob", "hello, ada")]
        chat.type(ENTER)
        wait_until("it is sent", lambda: texts(room)[1:] == [("ada", "two\nlines")])
        chat.type(CTRL_Q)
        assert chat.end() == 0
        assert not re.search(rb"\x1b\[[0-9;]*\b(3[0-8]|4[0-8]|9[0-7]|10[0-7])\b[0-9;]*m", chat.raw)


def test_tui_exits_with_5_if_cluster_is_unreachable(idle: Cluster) -> None:
    with terminal(idle, "general", "--timeout", "1") as chat:
        assert chat.end() == 5
        assert "no member could be reached" in chat.seen
