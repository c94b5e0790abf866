"""End-to-end tests of the terminal chat: key presses in, an 80-column screen out, over the real API."""

from __future__ import annotations

import asyncio
import importlib.util
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import reduce
from unittest.mock import AsyncMock

import pytest
from textual import events
from textual.pilot import Pilot
from textual.widgets import Input

from raftos.client import AsyncClient
from raftos.client.chat import AsyncChat
from raftos.consensus.memory import MemoryCluster
from raftos.errors import Unreachable
from raftos_cli.chat.tui import session
from raftos_cli.chat.tui.app import Chat
from raftos_cli.chat.tui.model import Model
from tests.unit.cli.conftest import Raftos

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(60)]

LIMIT_S = 10.0
SIZE = (80, 24)


class Screen:
    """Drives one user's chat app, and holds a second client that acts as other users."""

    def __init__(self, pilot: Pilot[Exception], chat: AsyncChat, client: AsyncClient) -> None:
        self.pilot = pilot
        self.chat = chat
        self.client = client

    @property
    def app(self) -> Chat:
        assert isinstance(self.pilot.app, Chat)
        return self.pilot.app

    @property
    def text(self) -> str:
        strips = self.app.screen._compositor.render_strips()
        return "\n".join(strip.text.rstrip() for strip in strips)

    async def until(self, holds: Callable[[str], bool], what: str) -> str:
        deadline = asyncio.get_running_loop().time() + LIMIT_S
        while not holds(self.text):
            assert asyncio.get_running_loop().time() < deadline, f"no {what} in:\n{self.text}"
            assert self.app.is_running, self.app.return_value
            await self.pilot.pause(0.02)
        # A widget can be drawn before it receives focus.
        await self.pilot.pause()
        return self.text

    async def shows(self, *words: str) -> str:
        return await self.until(lambda text: all(word in text for word in words), repr(words))

    async def hides(self, *words: str) -> str:
        return await self.until(lambda text: not any(word in text for word in words), f"end of {words!r}")

    async def press(self, *keys: str) -> None:
        await self.pilot.press(*keys)

    async def type(self, text: str) -> None:
        for character in text:
            await self.pilot.press({" ": "space", "\n": "ctrl+j"}.get(character, character))

    async def settled(self, holds: Callable[[], Awaitable[bool]]) -> None:
        """Keep the app running until the async predicate `holds` returns true."""
        async with asyncio.timeout(LIMIT_S):
            while not await holds():
                await self.pilot.pause(0.02)

    async def has_read(self, room: str, sequence: int) -> bool:
        readers = await self.chat.readers(room)
        return [(each.reader, each.sequence) for each in readers.items] == [("ada", sequence)]

    async def texts(self, room: str = "general") -> list[str]:
        return [message.text async for message in self.chat.history(room)]


Scenario = Callable[[Screen], Awaitable[None]]


@asynccontextmanager
async def opened(
    room: str | None = "general", *, timeout_s: float = 10.0, size: tuple[int, int] = SIZE
) -> AsyncIterator[Screen]:
    async with AsyncClient() as other, AsyncClient(timeout_s=timeout_s) as client:
        app = Chat(client, "ada", room)
        async with app.run_test(size=size) as pilot:
            yield Screen(pilot, other.chat, other)
        if app.return_value is not None:
            raise app.return_value


def run_scenario(scenario: Scenario, *, room: str | None = "general", timeout_s: float = 10.0) -> None:
    """Run a scenario after creating the room `general` with one message from bob."""

    async def whole() -> None:
        async with AsyncClient() as client:
            await client.chat.create("general")
            await client.chat.send("general", "hello, all", sender="bob")
        async with opened(room, timeout_s=timeout_s) as screen:
            await scenario(screen)

    asyncio.run(whole())


@pytest.fixture(autouse=True)
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the session's polling intervals to speed up the tests."""
    monkeypatch.setattr(session, "POLL_INTERVAL_S", 0.1)
    monkeypatch.setattr(session, "PRESENCE_INTERVAL_S", 0.05)


@pytest.mark.usefixtures("cluster")
def test_messages_edits_and_redactions_appear_once_and_in_order() -> None:

    async def scenario(screen: Screen) -> None:
        await screen.shows("general", "bob", "hello, all", "following n")
        await screen.chat.send("general", "and again", sender="bob")
        await screen.shows("and again")
        await screen.type("hello bob\nhow are you")
        await screen.press("enter")
        await screen.shows("ada", "hello bob", "how are you")
        await screen.hides("sending")
        assert await screen.texts() == ["hello, all", "and again", "hello bob\nhow are you"]
        await screen.chat.edit("general", 1, "hello, you", sender="bob")
        await screen.chat.redact("general", 2, sender="bob")
        shown = await screen.shows("hello, you  (edited)", "message redacted")
        assert "and again" not in shown
        assert shown.count("hello bob") == 1

    run_scenario(scenario)


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("key", ["u", "m"])
def test_mention_that_is_edited_into_a_read_message_is_flagged(key: str) -> None:

    async def is_all_read(screen: Screen) -> bool:
        return not await screen.chat.unread_counts(reader="ada")

    async def scenario(screen: Screen) -> None:
        await screen.chat.create("ops")
        await screen.chat.send_many("ops", [f"line {number}." for number in range(1, 300)], sender="bob")
        await screen.chat.mark_read("ops", 299, reader="ada")
        await screen.chat.edit("ops", 2, "look, @ada", sender="bob")
        await screen.until(lambda text: bool(re.search(r"(?m)^\W*ops +1\b", text)), "count")
        await screen.press("alt+down")
        await screen.shows("line 299.", "an edit of message 2 mentions you")
        await screen.press("up", key)
        await screen.shows("look, @ada" if key == "u" else "line 299.")
        await screen.hides("mentions you")
        await screen.settled(lambda: is_all_read(screen))

    run_scenario(scenario)


@pytest.mark.usefixtures("cluster")
def test_room_shows_unread_count_until_opened() -> None:

    async def scenario(screen: Screen) -> None:
        await screen.shows("hello, all")
        await screen.chat.create("ops")
        for number in range(12):
            await screen.chat.send("ops", f"alarm {number}", sender="bob")
        await screen.until(
            lambda text: any(line.split()[:2] == ["ops", "12"] for line in text.split("\n")), "12"
        )
        await screen.press("alt+down")
        await screen.shows("alarm 11", "12 messages")
        await screen.settled(lambda: screen.has_read("ops", 12))
        await screen.press("tab", "up", "enter")
        await screen.shows("hello, all")
        assert not any(line.split()[:2] == ["ops", "12"] for line in screen.text.split("\n"))

    run_scenario(scenario)


@pytest.mark.usefixtures("cluster")
def test_edit_does_not_replace_a_concurrent_one() -> None:

    async def scenario(screen: Screen) -> None:
        await screen.chat.send("general", "at 3", sender="ada")
        await screen.shows("at 3")
        await screen.press("up", "e")
        await screen.shows("editing message 2")
        await screen.chat.edit("general", 2, "at 5", sender="ada")
        await screen.type("0")
        await screen.press("enter")
        await screen.shows("meanwhile")
        assert await screen.texts() == ["hello, all", "at 5"]

    run_scenario(scenario)


@pytest.mark.usefixtures("cluster")
def test_reply_edit_and_redact() -> None:
    """Other users' messages allow only replies, and an edit preserves the draft."""

    async def scenario(screen: Screen) -> None:
        await screen.shows("hello, all")
        await screen.type("draft")
        await screen.press("up", "enter")
        await screen.shows("replying to bob: hello, all")
        await screen.press("enter")
        await screen.shows("\u258f bob  hello, all")
        await screen.type("half a sentence")
        await screen.press("up", "e")
        await screen.shows("editing message 2")
        await screen.type(" no more")
        await screen.press("enter")
        await screen.shows("draft no more  (edited)", "half a sentence")
        await screen.press("up", "up", "e")
        await screen.shows("only your own messages")
        await screen.press("down", "d")
        await screen.shows("redact message 2")
        await screen.press("n")
        await screen.hides("redact message 2")
        await screen.press("d", "y")
        await screen.shows("message redacted")
        await screen.press("escape")
        assert await screen.texts() == ["hello, all", ""]
        (answer,) = [message async for message in screen.chat.history("general", since=1)]
        assert answer.reply_to == 1

    run_scenario(scenario)


@pytest.mark.usefixtures("cluster")
def test_paging_up_reaches_the_first_message() -> None:
    """A new message does not move the view, and End jumps to it."""

    async def scenario(screen: Screen) -> None:
        await asyncio.gather(
            *(screen.chat.send("general", f"line {number}", sender="bob") for number in range(2, 351))
        )
        await screen.shows("350 messages")
        await screen.press("up", "m")
        await screen.shows("line 350")
        for _ in range(60):
            await screen.press("pageup")
            await screen.pilot.pause(0.01)
        before = await screen.shows("start of general", "hello, all")
        await screen.chat.send("general", "news", sender="bob")
        after = await screen.shows("351 messages", "1 new below")
        assert after.replace("351", "350").splitlines()[:20] == before.splitlines()[:20]
        await screen.press("up", "end")
        await screen.shows("news")

    run_scenario(scenario)


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("part", ["#footer", "Composer", "Rooms", "#title"])
def test_redraw_during_shutdown_does_not_fail(part: str) -> None:
    """Textual removes widgets one by one, in no fixed order."""

    async def scenario(screen: Screen) -> None:
        await screen.shows("hello, all")
        await screen.app.query_one(part).remove()
        screen.app._tick()
        screen.app._show()

    run_scenario(scenario)


@pytest.mark.usefixtures("cluster")
def test_search_jumps_to_an_old_message_in_another_room() -> None:

    async def scenario(screen: Screen) -> None:
        await screen.chat.create("archive")
        for number in range(300):
            words = "the needle" if number == 40 else f"straw {number}"
            await screen.chat.send("archive", words, sender="bob")
        await screen.chat.mark_read("archive", 300, reader="ada")
        await screen.shows("hello, all")
        await screen.press("ctrl+f")
        await screen.shows("Search all rooms")
        await screen.type('"')
        await screen.press("enter")
        await screen.shows("Search all rooms", "quot")
        await screen.press("backspace")
        await screen.type("needle")
        await screen.press("enter")
        await screen.shows("1 found", "archive 41")
        await screen.press("enter")
        await screen.shows("straw 38", "the needle", "older messages; Up, End jumps to the newest")
        await screen.press("end")
        await screen.shows("straw 299")
        await screen.press("ctrl+f", "escape")
        await screen.hides("Search all rooms")

    run_scenario(scenario)


@pytest.mark.usefixtures("cluster")
def test_presence_and_typing_are_exchanged_until_the_room_is_left() -> None:

    async def until_seen(screen: Screen, seen: dict[str, str]) -> None:
        async def is_seen() -> bool:
            people = await screen.client.beacons.list("chat/general")
            return {each.name: each.state for each in people} == seen

        await screen.settled(is_seen)

    async def scenario(screen: Screen) -> None:
        await screen.shows("hello, all")
        await until_seen(screen, {"ada": "here"})
        await screen.client.beacons.announce("chat/general", "bob", "typing", ttl_s=1)
        await screen.shows("bob is typing ...", "\u25cf bob \u2026", "\u25cf ada")
        await screen.hides("bob is typing ...", "\u25cf bob")
        await screen.type("hm")
        await until_seen(screen, {"ada": "typing"})
        await screen.press("enter")
        await until_seen(screen, {"ada": "here"})
        await screen.chat.create("ops")
        await screen.shows("ops")
        await screen.press("alt+down")
        await until_seen(screen, {})

    run_scenario(scenario)


@pytest.mark.usefixtures("cluster")
def test_failed_message_is_kept_and_can_be_retried(memory_cluster: MemoryCluster, monkeypatch) -> None:
    # A last attempt that the deadline cuts short would have an unknown outcome instead.
    monkeypatch.setattr("raftos.client.http.pool.SHORTEST_ATTEMPT_S", 1.5)

    async def scenario(screen: Screen) -> None:
        await screen.shows("hello, all")
        memory_cluster.delay_s = 5.0
        await screen.type("are you there?")
        await screen.press("enter")
        await screen.shows("\u2026 sending")
        await screen.type("still typing")
        await screen.shows("\u2717 not sent:", "still typing")
        memory_cluster.delay_s = 0.0
        await screen.press("up", "s")
        await screen.hides("not sent")
        assert (await screen.texts())[1:] == ["are you there?"]
        await screen.shows("still typing")

    run_scenario(scenario, timeout_s=2.5)


@pytest.mark.usefixtures("cluster")
def test_unknown_outcome_is_resolved_when_the_message_appears(memory_cluster: MemoryCluster) -> None:

    async def scenario(screen: Screen) -> None:
        await screen.shows("hello, all")
        await screen.settled(lambda: screen.has_read("general", 1))
        memory_cluster.outcome_unknown = True
        await screen.type("once")
        await screen.press("enter")
        # The write was applied, so its event resolves the unknown outcome.
        await screen.shows("2 messages", "once")
        await screen.hides("\u2026 sending")
        await screen.pilot.pause(1.0)
        assert "outcome unknown" not in screen.text
        memory_cluster.outcome_unknown = False
        assert (await screen.texts())[1:] == ["once"]
        await screen.press("up", "e")
        await screen.type("!")
        await screen.chat.redact("general", 2, sender=screen.app.model.user)
        await screen.press("enter")
        await screen.shows("message 2 becomes", "\u2717 not edited:")

    run_scenario(scenario, timeout_s=0.5)


@pytest.mark.usefixtures("cluster")
def test_footer_shows_member_failover_and_reconnection(memory_cluster: MemoryCluster) -> None:

    async def scenario(screen: Screen) -> None:
        await screen.shows("hello, all", "following n", "s behind")
        first = screen.app.model.link.member
        assert first is not None
        memory_cluster.cut(first)
        await screen.shows(f"{first} lost touch; following n")
        await screen.chat.send("general", "meanwhile", sender="bob")
        await screen.shows("meanwhile")
        for name in ("n1", "n2", "n3"):
            memory_cluster.cut(name)
        await screen.shows("reconnecting ... (")
        for name in ("n1", "n2", "n3"):
            memory_cluster.heal(name)
        await screen.shows("following n")
        await screen.chat.send("general", "afterwards", sender="bob")
        await screen.shows("afterwards")

    run_scenario(scenario)


@pytest.mark.usefixtures("cluster")
def test_markup_in_names_and_texts_is_shown_literally() -> None:
    markup = "[red]x[/] [@click=app.quit]y[/]"

    async def scenario(screen: Screen) -> None:
        await screen.shows("hello, all")
        await screen.chat.create(markup)
        await screen.chat.send(markup, f"{markup} \u202eevil", sender=markup)
        await screen.client.beacons.announce(f"chat/{markup}", markup, "typing", ttl_s=30)
        await screen.shows("[red]x[/] [@c")
        await screen.press("alt+down")
        shown = await screen.shows(f"{markup} evil", f"{markup} is typing ...", f"send a message to {markup}")
        assert "\u202e" not in shown

    run_scenario(scenario)


@pytest.mark.usefixtures("cluster")
def test_pasted_text_is_sanitized_in_composer_and_dialogs() -> None:

    async def scenario(screen: Screen) -> None:
        await screen.shows("hello, all")
        screen.app.composer.post_message(events.Paste("a\x1b]0;evil\x07\r\nb"))
        await screen.shows("a]0;evil", "b")
        assert screen.app.composer.text == "a]0;evil\nb"
        await screen.press("ctrl+n")
        await screen.shows("New room")
        screen.app.screen.query_one(Input).post_message(events.Paste("c\x1b[31m\nd"))
        await screen.shows("c\ufffd[31m d")

    run_scenario(scenario)


@pytest.mark.usefixtures("cluster")
def test_new_room_dialog_creates_rooms_and_shows_errors() -> None:

    async def scenario(screen: Screen) -> None:
        await screen.shows("New room", "nowhere", "There is no such room yet.")
        await screen.press("enter")
        await screen.shows("send a message to nowhere")
        await screen.press("ctrl+n")
        await screen.type("general")
        await screen.press("enter")
        await screen.shows("there is a room of this name")
        await screen.type("2")
        await screen.press("enter")
        await screen.shows("send a message to general2")
        assert [room.room for room in await screen.chat.rooms()] == ["general", "general2", "nowhere"]

    run_scenario(scenario, room="nowhere")


@pytest.mark.usefixtures("cluster")
def test_open_room_becomes_read_only_when_archived() -> None:

    async def scenario(screen: Screen) -> None:
        await screen.shows("hello, all")
        await screen.chat.archive("general")
        await screen.shows("read-only")
        await screen.type("x")
        await screen.press("enter")
        assert await screen.texts() == ["hello, all"]

    run_scenario(scenario)


@pytest.mark.usefixtures("cluster")
def test_help_opens_with_f1_or_question_mark_outside_the_composer() -> None:

    async def scenario(screen: Screen) -> None:
        await screen.shows("hello, all", "F1 help")
        await screen.press("f1")
        await screen.shows("Ctrl-J, Alt-Enter", "Ctrl-Q")
        await screen.press("escape", "?")
        await screen.hides("Ctrl-J, Alt-Enter")
        await screen.press("backspace", "up", "?")
        await screen.shows("Ctrl-J, Alt-Enter")

    run_scenario(scenario)


@pytest.mark.usefixtures("cluster")
def test_no_color_disables_colours_but_keeps_the_selection_visible(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NO_COLOR", "1")

    async def scenario(screen: Screen) -> None:
        await screen.shows("hello, all")
        await screen.press("up")
        await screen.shows("\u2590 hello, all")
        ground = screen.app.screen.background_colors[1]
        for line in screen.app.screen._compositor.render_strips():
            shown = reduce(lambda strip, each: strip.apply_filter(each, ground), screen.app._filters, line)
            for segment in shown:
                colours = () if segment.style is None else (segment.style.color, segment.style.bgcolor)
                assert all(colour is None or colour.is_default for colour in colours)

    run_scenario(scenario)


def test_chat_exits_with_an_error_if_the_cluster_is_unreachable(dead_context: str) -> None:

    async def whole() -> None:
        async with opened(timeout_s=0.3) as screen:

            async def has_ended() -> bool:
                return not screen.app.is_running

            await screen.settled(has_ended)

    with pytest.raises(Unreachable):
        asyncio.run(whole())


def test_chat_requires_textual_and_a_terminal(raftos: Raftos, monkeypatch: pytest.MonkeyPatch) -> None:
    refused = raftos("chat", "tui")
    assert refused.exit_code == 2
    assert refused.stdout == ""
    assert "raftos chat follow" in refused.stderr
    find_spec = importlib.util.find_spec
    monkeypatch.setattr(
        importlib.util, "find_spec", lambda name: None if name == "textual" else find_spec(name)
    )
    refused = raftos("chat", "tui")
    assert refused.exit_code == 1
    assert all(word in refused.stderr for word in (".[tui]", "pipx", "uv tool"))


@pytest.mark.usefixtures("cluster")
def test_edit_that_overtakes_a_history_response_is_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    read = AsyncChat.page
    apply_event = Model.apply_event

    def apply_without_message(model, event):
        """As with members before 0.9.0, a post must then be read from the history."""
        event.fields.pop("message", None)
        apply_event(model, event)

    monkeypatch.setattr(Model, "apply_event", apply_without_message)

    async def scenario(screen: Screen) -> None:
        async def delayed(chat, room, **selection):
            page = await read(chat, room, **selection)
            if page.items and page.items[-1].text == "meet at 3":
                await screen.chat.edit(room, 2, "meet at 5", sender="bob")
                await screen.chat.archive(room)
                await released.wait()
            return page

        released = asyncio.Event()
        await screen.shows("hello, all")
        monkeypatch.setattr(AsyncChat, "page", delayed)
        await screen.chat.send("general", "meet at 3", sender="bob")
        await screen.shows("read-only")
        released.set()
        await screen.shows("meet at 5")
        await screen.chat.reopen("general")
        await screen.hides("read-only")

    run_scenario(scenario)


@pytest.mark.usefixtures("cluster")
def test_post_appears_without_a_history_query(monkeypatch: pytest.MonkeyPatch) -> None:

    async def scenario(screen: Screen) -> None:
        await screen.shows("hello, all", "following n")
        page = AsyncMock(side_effect=Unreachable("the history is unavailable"))
        monkeypatch.setattr(AsyncChat, "page", page)

        await screen.chat.send("general", "pushed", sender="bob")

        await screen.shows("pushed")
        page.assert_not_called()

    run_scenario(scenario)


async def marker_of(chat: AsyncChat) -> int:
    [marker] = (await chat.readers("general")).items
    return marker.sequence


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("unread", [61, 300])
def test_room_opens_at_the_first_unread_message_and_marks_only_what_was_shown(unread: int) -> None:
    async def whole() -> None:
        async with AsyncClient() as client:
            await client.chat.create("general")
            for number in range(1, 41 + unread):
                text = "@Ada, look" if number == 42 else f"line {number}."
                await client.chat.send("general", text, sender="bob")
            await client.chat.mark_read("general", 40, reader="ada")
        async with opened() as screen:
            text = await screen.shows("line 41.", "@Ada, look", "new below")
            shown = max(map(int, re.findall(r"line (\d+)\.", text)))
            await screen.settled(lambda: screen.has_read("general", shown))
            segments = [each for strip in screen.app.screen._compositor.render_strips() for each in strip]
            assert [
                each.text for each in segments if each.style and each.style.reverse and each.style.bold
            ] == ["@Ada"]

            await screen.press("up", "end")
            await screen.shows(f"line {40 + unread}.", "u goes to the first")
            await screen.pilot.pause(0.3)
            assert await marker_of(screen.chat) == shown
            await screen.press("up", "u")
            await screen.shows(f"line {shown + 1}.")
            async with asyncio.timeout(4 * LIMIT_S):
                while not await screen.has_read("general", 40 + unread):
                    await screen.press("pagedown")

    asyncio.run(whole())
