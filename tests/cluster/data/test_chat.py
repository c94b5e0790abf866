"""Chat on real daemons: readers and followers see exactly the acknowledged messages, despite crashes.

Three writers post through one member each, while a CLI process follows the room and the leader is killed
twice. The follower's output and every member's history must be identical: numbered without gaps or
duplicates, with the sequences that the writers received.
"""

from __future__ import annotations

import asyncio
import json
import threading
from typing import Any, Self

import pytest

from raftos.client import AsyncClient
from raftos.dev.cluster import Member
from raftos.errors import Conflict, NotFound, OutcomeUnknown, Unavailable
from raftos.state.domains.chat import Message
from tests.cluster.data.cli_processes import interrupted, lines_of, running
from tests.cluster.harness.daemons import Cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]

ROOM = "general"
REST_S = 0.005
BETWEEN_KILLS = 150
"""The number of messages to acknowledge before and after each kill."""


class ChatWriters:
    """Three chat writers on a background thread, each preferring a different member."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._stop = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()))
        self.acknowledged: dict[str, int] = {}
        """The sequence of each acknowledged message, by its text."""
        self.unknown: set[str] = set()

    async def _run(self) -> None:
        await asyncio.gather(*(self._speak(member) for member in self._cluster.members))

    async def _speak(self, member: Member) -> None:
        number = 0
        async with self._cluster.async_client(self._cluster.endpoints(member), timeout_s=2.0) as client:
            while not self._stop.is_set():
                number += 1
                await self._say(client, member.name, f"{member.name} says {number}")
                await asyncio.sleep(REST_S)

    async def _say(self, client: AsyncClient, sender: str, text: str) -> None:
        try:
            self.acknowledged[text] = (await client.chat.send(ROOM, text, sender=sender)).sequence
        except OutcomeUnknown:
            self.unknown.add(text)
        except Unavailable:
            pass  # Certainly not posted.

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(30)
        assert not self._thread.is_alive()

    def wait_for_more(self, count: int) -> None:
        before = len(self.acknowledged)
        wait_until(
            f"{count} more messages are acknowledged", lambda: len(self.acknowledged) >= before + count
        )


def history_of(cluster: Cluster, member: Member) -> list[dict[str, Any]]:
    """Return the output of `raftos chat history ROOM -o json` from one member."""
    shown = cluster.cli("chat", "history", ROOM, "-o", "json", "--endpoint", member.endpoint)
    assert shown.exit_code == 0, shown.stderr
    messages: list[dict[str, Any]] = json.loads(shown.stdout)
    return messages


def test_history_is_consistent_across_two_leader_crashes(cluster: Cluster) -> None:
    assert cluster.cli("chat", "create", ROOM).exit_code == 0
    with running(cluster, "chat", "follow", ROOM, "--since", "0", "-o", "json") as following:
        with ChatWriters(cluster) as speakers:
            for _ in range(2):
                speakers.wait_for_more(BETWEEN_KILLS)
                leader = cluster.leader()
                cluster.kill(leader)
                speakers.wait_for_more(BETWEEN_KILLS)
                cluster.start(leader)
            speakers.wait_for_more(BETWEEN_KILLS)
        cluster.settle()
        history = history_of(cluster, cluster.members[0])
        followed = [json.loads(line) for line in lines_of(following, len(history))]
        assert followed == history
        assert interrupted(following) == (130, "", "")
    for member in cluster.members[1:]:
        assert history_of(cluster, member) == history
    assert [message["sequence"] for message in history] == list(range(1, len(history) + 1))
    sequences = {message["text"]: message["sequence"] for message in history}
    assert len(sequences) == len(history), "a message is there twice"
    assert {text: sequences.get(text) for text in speakers.acknowledged} == speakers.acknowledged
    assert sequences.keys() - speakers.acknowledged.keys() <= speakers.unknown
    assert len(history) >= 5 * BETWEEN_KILLS


def test_retention_and_search_continue_after_leader_change(cluster: Cluster) -> None:
    with cluster.client() as client:
        client.chat.create("counted", keep_messages=5)
        client.chat.create("aging", keep_s=1)
        for number in range(20):
            client.chat.send("counted", f"hello number {number}", sender="ann")
            client.chat.send("aging", "hello", sender="ann")
        assert client.chat.search("hello", room="counted").items[0].sequence == 20
        wait_until("five are kept", lambda: client.chat.page("counted").first == 16)
        wait_until("none is kept", lambda: client.chat.page("aging").items == [])
        cluster.kill(cluster.leader())
        assert client.chat.send("counted", "hello again", sender="ann").sequence == 21
        assert client.chat.send("aging", "hello again", sender="ann").sequence == 21
        wait_until("five are kept still", lambda: client.chat.page("counted").first == 17)
        wait_until("none is kept still", lambda: client.chat.page("aging").first == 22)
        found = [message.sequence for message in client.chat.search("hello").items]
        assert found == [21, 20, 19, 18, 17]


def test_follower_on_another_member_receives_edits_and_redactions(shared: Cluster) -> None:
    speaker, listener = shared.members[0], shared.members[2]
    with shared.client(speaker) as speaking, shared.client(listener) as listening:
        speaking.chat.create("changes")
        with listening.chat.follow("changes", changes=True) as messages:
            sent = speaking.chat.send("changes", "helo", sender="ann")
            assert next(messages).text == "helo"
            assert messages.member == listener.name
            speaking.chat.edit("changes", sent.sequence, "hello", sender="ann")
            edited = next(messages)
            assert edited.text == "hello"
            assert edited.edited_at is not None
            speaking.chat.redact("changes", sent.sequence, sender="ann")
            redacted = next(messages)
            assert isinstance(redacted, Message)
            assert redacted.text == ""
            assert redacted.redacted is True


def test_cli_output_and_exit_codes(shared: Cluster) -> None:
    cli = shared.cli
    assert json.loads(cli("chat", "create", "shapes", "-o", "json").stdout).keys() == {"room", "revision"}
    assert cli("chat", "create", "shapes").exit_code == 4
    sent = cli("chat", "send", "shapes", "-", "--as", "ann", "-o", "json", stdin="grüße\nan alle\n".encode())
    assert json.loads(sent.stdout) == {"room": "shapes", "sequence": 1}
    assert cli("chat", "send", "shapes", "danke", "--as", "bob", "--reply-to", "1").stdout == "shapes #2\n"
    assert cli("chat", "send", "shapes", "?", "--reply-to", "9").exit_code == 3
    assert cli("chat", "send", "nowhere", "hello").exit_code == 3
    first, second = json.loads(cli("chat", "history", "shapes", "-o", "json").stdout)
    assert first.keys() == {"sequence", "sender", "text", "sent_at", "login"}
    assert second.keys() == {"sequence", "sender", "text", "sent_at", "login", "reply_to"}
    assert first["text"] == "grüße\nan alle"
    lines = cli("chat", "history", "shapes").stdout.splitlines()
    assert [line.split(" ", 2)[0] for line in lines] == ["#1", "", "#2"]
    assert lines[2].endswith(" bob (to #1): danke")

    assert cli("chat", "edit", "shapes", "1", "hello", "--as", "bob").exit_code == 6
    assert cli("chat", "edit", "shapes", "1", "hello", "--as", "ann").exit_code == 0
    assert cli("chat", "redact", "shapes", "2", "--as", "bob").exit_code == 0
    assert "(edited)" in cli("chat", "history", "shapes", "--limit", "1").stdout
    assert "(redacted)" in cli("chat", "history", "shapes", "--last", "1").stdout

    found = json.loads(cli("chat", "search", "hel*", "--room", "shapes", "-o", "json").stdout)
    assert [each["sequence"] for each in found["items"]] == [1]
    assert found["more"] is False
    rejected = cli("chat", "search", '"open')
    assert rejected.exit_code == 2
    assert "quotation mark" in rejected.stderr

    assert cli("chat", "read", "shapes", "--as", "ann").stdout == "shapes: ann has read up to #2\n"
    assert cli("chat", "read", "shapes", "--as", "eve", "--up-to", "0").stdout.endswith(
        "eve is off the list of readers\n"
    )
    cli("chat", "read", "shapes", "--as", "bob", "--up-to", "1")
    readers = json.loads(cli("chat", "readers", "shapes", "-o", "json").stdout)["items"]
    assert readers == [
        {"reader": "ann", "sequence": 2, "unread": 0},
        {"reader": "bob", "sequence": 1, "unread": 1},
    ]
    assert cli("chat", "archive", "shapes").exit_code == 0
    assert cli("chat", "send", "shapes", "too late").exit_code == 4
    rooms = json.loads(cli("chat", "rooms", "-o", "json").stdout)["items"]
    assert [(room["room"], room["archived"]) for room in rooms if room["room"] == "shapes"] == [
        ("shapes", True)
    ]
    assert "shapes" in cli("chat", "rooms").stdout


def test_api_responses_and_errors(shared: Cluster) -> None:
    member = shared.members[1]

    def post(verb: str, **fields: object) -> Any:
        return shared.request(member, f"/v1/chat/{verb}", json.dumps(fields).encode()).json

    assert post("create", room="api")["room"] == "api"
    assert post("post", room="api", sender="ann", text="hello")["sequence"] == 1
    page = shared.request(member, "/v1/chat/history?room=api&last=1").json
    assert page["room"] == "api"
    assert page["more"] is False
    assert page["first"] == 1
    assert page["last"] == 1
    assert page["items"][0].keys() == {"sequence", "sender", "text", "sent_at", "login"}
    found = shared.request(member, "/v1/chat/search?text=hello&room=api").json
    assert [each["room"] for each in found["items"]] == ["api"]
    assert shared.request(member, "/v1/chat/search?text=-hello").error_code() == "invalid"
    assert post("redact", room="api", sequence=1, sender="bob")["error"]["code"] == "denied"
    assert post("post", room="api", sender="ann", text="\u001b[2J")["error"]["code"] == "invalid"
    with shared.client(member) as client:
        with pytest.raises(Conflict):
            client.chat.create("api")
        with pytest.raises(NotFound):
            client.chat.page("nowhere")
