"""The Textual app of the terminal chat: it passes input to the session and renders the model.

Everything runs on one event loop. Only workers wait for the cluster, so the UI stays responsive while the
cluster is slow or down.
"""

from __future__ import annotations

import os
import time
from collections.abc import Coroutine
from typing import Any, ClassVar, cast

from rich.text import Text
from textual import on, work
from textual._ansi_sequences import ANSI_SEQUENCES_KEYS
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal, Vertical
from textual.content import Content
from textual.keys import Keys
from textual.theme import Theme
from textual.widgets import OptionList, TextArea

from raftos.client import AsyncClient
from raftos.errors import RaftosError
from raftos.state.domains.chat import Message
from raftos_cli.chat.tui import text as looks
from raftos_cli.chat.tui.dialogs import Help, NewRoom, Question, Search
from raftos_cli.chat.tui.model import Outgoing, Room
from raftos_cli.chat.tui.session import Session
from raftos_cli.chat.tui.widgets import Composer, Line, Messages, People, Rooms

TICK_S = 0.25
FAILOVER_NOTICE_S = 8.0
"""Seconds for which the footer reports a failover to another member."""
HINTS = "F1 help  Ctrl-Q quit"
_PARTS = "#name, Rooms, People, #title, Messages, #context, Composer, #footer"

# Make Alt-Enter insert a newline (Ctrl-J). Terminals without the newer keyboard protocol send it as ESC CR,
# which Textual would read as Enter, sending an unfinished message.
cast("dict[str, Any]", ANSI_SEQUENCES_KEYS).setdefault("\x1b\r", (Keys.ControlJ,))

THEME = Theme(
    name="raftos",
    primary=looks.ACCENT,
    accent=looks.ACCENT,
    warning=looks.WARNING,
    error=looks.DANGER,
    foreground=looks.PLAIN,
    background=looks.GROUND,
    surface=looks.GROUND,
    panel=looks.PANEL,
)


class Chat(App[Exception]):
    """The app behind `raftos chat tui`. Its return value is the fatal error, or None."""

    CSS_PATH = "chat.tcss"
    TITLE = "raftos chat"
    ENABLE_COMMAND_PALETTE = False
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("f1", "help", priority=True, show=False),
        Binding("question_mark", "help", show=False),
        Binding("ctrl+f", "search", priority=True, show=False),
        Binding("ctrl+n", "new_room", priority=True, show=False),
        Binding("alt+up", "step(-1)", priority=True, show=False),
        Binding("alt+down", "step(1)", priority=True, show=False),
        Binding("tab", "swap", priority=True, show=False),
        Binding("ctrl+q", "quit", priority=True, show=False),
    ]

    def __init__(self, client: AsyncClient, user: str, room: str | None = None) -> None:
        super().__init__(ansi_color=True if os.environ.get("NO_COLOR") else None)
        self.register_theme(THEME)
        self.theme = THEME.name
        self.client = client
        self.session = Session(client, user, self._schedule)
        self.model = self.session.model
        self._initial_room = room
        self._scheduled = False
        self._paging: set[int] = set()
        self._reply_to: Message | None = None
        self._editing: Message | None = None
        self._draft_room = ""
        """The room for which the text in the input field was typed."""
        self._drafts: dict[str, str] = {}
        """Unsent input text of the rooms that are not open, by room name."""
        self._saved_draft = ""
        """The unsent text that was in the input field when the user started to edit a message."""
        self._notice = Text()

    def compose(self) -> ComposeResult:
        with Horizontal(id="top"):
            with Vertical(id="side"):
                yield Line(id="name")
                yield Rooms(self.model)
                yield People(self.model)
            with Vertical(id="room"):
                yield Line(id="title")
                yield Messages(self.model)
                yield Line(id="context")
                yield Composer()
        yield Line(id="footer")

    def on_mount(self) -> None:
        self.composer.focus()
        name = self.query_one("#name", Line)
        name.left = Text("raftos chat", style=f"bold {looks.ACCENT}")
        name.right = Text(looks.one_line(self.model.user), style=looks.sender_colour(self.model.user))
        self.set_interval(TICK_S, self._tick)
        self.run_session()
        self._show()

    @work
    async def run_session(self) -> None:
        try:
            await self.session.run(self._begin)
        # The caller reports the error, because Textual's own traceback would show secrets
        except Exception as error:  # noqa: BLE001
            self.exit(error)

    async def _begin(self) -> None:
        """Open the requested room or a default one; offer to create the room if it does not exist."""
        room = self._initial_room or self.model.first_choice()
        if room is None:
            await self._ask_for_room("", "There is no room yet.")
        elif room not in self.model.rooms:
            await self._ask_for_room(room, "There is no such room yet.")
        else:
            await self._open(room)

    def on_app_focus(self) -> None:
        self.model.looking = True
        self._schedule()

    def on_app_blur(self) -> None:
        self.model.looking = False

    # Redrawing the widgets from the chat's state.

    @property
    def _has_widgets(self) -> bool:
        """Whether all widgets are mounted. They are removed one by one during shutdown."""
        return bool(self.screen_stack) and len(self.query(_PARTS)) == len(_PARTS.split(","))

    @property
    def composer(self) -> Composer:
        return self.query_one(Composer)

    @property
    def messages(self) -> Messages:
        return self.query_one(Messages)

    def _schedule(self) -> None:
        """Schedule a redraw. Calls made before it runs are coalesced."""
        if not self._scheduled and self.is_running:
            self._scheduled = True
            self.call_later(self._show)

    def _show(self, *, jump_to: int | None = None, start_at: int | None = None) -> None:
        """Redraw all widgets from the model, and scroll as `Messages.update` does."""
        self._scheduled = False
        if not self._has_widgets:
            return
        self.query_one(Rooms).update()
        self.query_one(People).update()
        self.messages.update(jump_to=jump_to, start_at=start_at)
        room = self.model.room
        self.composer.read_only = room is None or room.archived
        self.composer.placeholder = Content(_placeholder(room))
        self._tick()

    def _tick(self) -> None:
        """Refresh the title, the status line and the footer, which also change with time."""
        if not self._has_widgets:
            return
        self.query_one("#title", Line).left, self.query_one("#title", Line).right = self._title()
        context = self.query_one("#context", Line)
        footer = self.query_one("#footer", Line)
        context.left = self._above_composer()
        footer.left = self._footer()
        footer.right = Text(HINTS, style=looks.FAINT)

    def _title(self) -> tuple[Text, Text]:
        """Return the two sides of the title line: the room's name, and its number of messages."""
        room = self.model.room
        if room is None:
            return Text(), Text()
        title = Text(looks.one_line(room.name), style=f"bold {looks.PLAIN}")
        if room.archived:
            title.append("  archived", style=f"italic {looks.WARNING}")
        kept = room.last - room.first + 1
        noun = "message" if kept == 1 else "messages"
        return title, Text(f"{kept:,} {noun}".replace(",", " "), style=looks.FAINT)

    def _above_composer(self) -> Text:
        """Return the status line above the input field: an edit, a reply, a notice or who is typing."""
        if self._editing is not None:
            return Text(f"editing message {self._editing.sequence}; Escape cancels", looks.ACCENT)
        if self._reply_to is not None:
            answered = f"{looks.one_line(self._reply_to.sender)}: {looks.one_line(self._reply_to.text)}"
            return Text(f"replying to {answered}", looks.ACCENT)
        if self._notice:
            return self._notice
        room = self.model.room
        if room is not None and room.edited:
            return Text(f"an edit of message {room.edited[0]} mentions you; Up, u goes there", looks.WARNING)
        if room is not None and room.archived:
            return Text("archived: this room is read-only", style=looks.WARNING)
        if room is not None and room.unread and self.messages.is_past(room.first_unread):
            return Text(
                f"{room.unread} unread; Up, u goes to the first, m marks all read", style=looks.ACCENT
            )
        if room is not None and room.unread and not self.model.at_bottom:
            return Text(
                f"{room.unread} new below; PageDown reads on, Up, End jumps there", style=looks.ACCENT
            )
        if self.model.window is not None and not self.model.window.follows:
            return Text("older messages; Up, End jumps to the newest", style=looks.WARNING)
        return _typing(self.model.typing())

    def _footer(self) -> Text:
        """Return the footer's text about the connection to the cluster."""
        link = self.model.link
        behind_s = self.session.behind_s
        now = time.monotonic()
        if link.member is None:
            return self._disconnected_footer(now)
        if link.lost is not None and link.lost != link.member and now - link.since_s < FAILOVER_NOTICE_S:
            words = f"{link.lost} {link.reason}; following {link.member}"
            return Text.assemble(("\u25cf ", looks.WARNING), (words, looks.DIM))
        behind = "" if behind_s is None else f", {behind_s:.1f} s behind"
        return Text.assemble(("\u25cf ", looks.ACCENT), (f"following {link.member}{behind}", looks.DIM))

    def _disconnected_footer(self, now: float) -> Text:
        link = self.model.link
        if link.lost is None:
            return Text("\u25cb connecting ...", style=looks.DIM)
        words = f"{link.lost} {link.reason}; reconnecting ... ({now - link.since_s:.0f} s)"
        return Text.assemble(("\u25cb ", looks.DANGER), (words, looks.DIM))

    def notice(self, words: str) -> None:
        """Show an error above the input field until the user types again."""
        self._notice = Text(words, style=looks.DANGER)
        self._tick()

    # Running cluster requests without blocking the UI.

    def attempt(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in a worker, and show a RaftosError from it as a notice."""
        self.run_worker(self._attempt(coroutine))

    async def _attempt(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Await a coroutine. Show a RaftosError as a notice, and exit on any other error."""
        try:
            await coroutine
        except RaftosError as error:
            self.notice(error.message)
        except Exception as error:  # noqa: BLE001 - a bug; Textual's traceback would show secrets
            self.exit(error)

    def open(self, room: str, *, around: int | None = None, newest: bool = False) -> None:
        """Start opening a room in the background, as `Session.open` does."""
        self._notice = Text(f"opening {looks.one_line(room)} ...", style=looks.DIM)
        self.attempt(self._open(room, around, newest=newest))

    async def _open(self, room: str, around: int | None = None, *, newest: bool = False) -> None:
        """Open a room, and swap the input field's draft for that of the new room."""
        if not await self.session.open(room, around=around, newest=newest):
            return
        self._notice = Text()
        if self._draft_room != room:
            self._drafts[self._draft_room] = (
                self.composer.text if self._editing is None else self._saved_draft
            )
            self._write(self._drafts.get(room, ""))
            self._draft_room = room
            self._reply_to = None
            self._editing = None
        (self.composer if around is None else self.messages).focus()
        assert self.model.window is not None
        self._show(jump_to=around, start_at=None if newest else self.model.window.unread_from)

    @on(Messages.Edge)
    def fetch_more(self, edge: Messages.Edge) -> None:
        """Start loading the next page at the edge that the view has reached, unless one is loading."""
        if edge.side not in self._paging:
            self._paging.add(edge.side)
            self.attempt(self._fetch_more(edge.side))

    async def _fetch_more(self, side: int) -> None:
        try:
            await (self.session.older() if side < 0 else self.session.newer())
        finally:
            self._paging.discard(side)

    # Handlers of the message input field.

    @on(TextArea.Changed)
    def typed(self) -> None:
        """Clear the notice after a keystroke, and report that the user is typing."""
        self._notice = Text()
        if self.composer.text and not self._editing:
            self.session.typed()

    @on(Composer.Sent)
    def send(self, sent: Composer.Sent) -> None:
        """Queue the submitted text as a message, a reply or an edit."""
        if self._editing is not None:
            self.session.send(sent.text, edits=self._editing.sequence, replaces=self._editing.text)
            self._write(self._saved_draft + self.composer.text)
        else:
            self.session.send(sent.text, reply_to=self._reply_to.sequence if self._reply_to else None)
        self._reply_to = self._editing = None
        self.to_newest()

    @on(Composer.Cancelled)
    def cancel(self) -> None:
        """Cancel the reply or edit in progress."""
        if self._editing is not None:
            self._write(self._saved_draft)
        self._reply_to = self._editing = None
        self._tick()

    def _write(self, text: str) -> None:
        """Replace the text in the input field, and put the cursor at its end."""
        self.composer.load_text(text)
        self.composer.move_cursor(self.composer.document.end)

    @on(Composer.Paged)
    def page(self, paged: Composer.Paged) -> None:
        self.messages.page(paged.step)

    @on(Composer.Selecting)
    def select(self) -> None:
        self.messages.focus()

    @on(Messages.Left)
    def to_newest(self) -> None:
        """Focus the input field, and show the room's newest messages."""
        self.composer.focus()
        if self.model.window is not None and not self.model.window.follows:
            self.open(self.model.window.room, newest=True)
        else:
            self.messages.scroll_end(animate=False, immediate=True, force=True)

    @on(Messages.CaughtUp)
    def catch_up(self, request: Messages.CaughtUp) -> None:
        """Go to the room's first unread message, after counting all as seen if the user asks for that."""
        room = self.model.room
        if room is None:
            return
        if request.skips:
            room.seen = room.last
            self.attempt(self.session.mark_edited(room.name, room.edited))
            self.open(room.name)
        elif room.edited:
            self.attempt(self._open_edited(room.name, room.edited[0]))
        else:
            self.open(room.name)

    async def _open_edited(self, room: str, sequence: int) -> None:
        """Show a message into which a mention was edited, and then mark it as read."""
        await self._open(room, sequence)
        await self.session.mark_edited(room, [sequence])

    # Actions on the selected message.

    @on(Messages.Acted)
    async def act(self, acted: Messages.Acted) -> None:
        """Reply to, edit or redact the selected message."""
        outgoing = self.model.outgoing_of(acted.key)
        if outgoing is not None:
            self._act_on_outgoing(acted.what, outgoing)
            return
        window = self.model.window
        message = window.message(acted.key) if window else None
        if message is None:
            return
        if acted.what == "reply":
            self._reply(message)
        elif message.sender != self.model.user:
            self.notice("you can change only your own messages; Enter replies")
        elif message.redacted:
            self.notice("that message is already redacted")
        elif acted.what == "edit":
            self._edit(message)
        elif acted.what == "drop":
            await self._confirm_redact(message)

    def _act_on_outgoing(self, what: str, outgoing: Outgoing) -> None:
        """Retry, discard or edit a message that could not be sent."""
        if not outgoing.stuck:
            self.notice("that message is still being sent")
        elif what in {"again", "reply"}:
            self.session.send_again(outgoing)
        elif what == "drop":
            self.model.drop(outgoing)
            self._show()
        elif what == "edit":
            self._resume_draft(outgoing)

    def _resume_draft(self, outgoing: Outgoing) -> None:
        """Move an unsent message back into the input field."""
        edited = self.model.window.message(outgoing.edits) if self.model.window and outgoing.edits else None
        if self.composer.text:
            self.notice("send or clear your draft first")
            return
        self.model.drop(outgoing)
        if edited is not None:
            self._edit(edited)
        self._write(outgoing.text)
        self.composer.focus()
        self._show()

    def _reply(self, message: Message) -> None:
        """Start a reply to a message in the input field."""
        self._reply_to = message
        self._editing = None
        self.composer.focus()
        self._tick()

    def _edit(self, message: Message) -> None:
        """Save the draft, and load a message into the input field for editing."""
        self._saved_draft = self.composer.text if self._editing is None else self._saved_draft
        self._reply_to = None
        self._editing = message
        self._write(message.text)
        self.composer.focus()
        self._tick()

    async def _confirm_redact(self, message: Message) -> None:
        def answered(yes: bool | None) -> None:
            if yes:
                self.attempt(self.session.redact(message.sequence))

        await self.push_screen(
            Question(f"Permanently redact message {message.sequence} for everyone?"), answered
        )

    # Handlers for switching rooms, and for the search and help dialogs.

    @on(OptionList.OptionSelected, "#rooms")
    def choose_room(self, selected: OptionList.OptionSelected) -> None:
        if selected.option.id is not None:
            self.open(selected.option.id)

    def action_step(self, step: int) -> None:
        """Open the room `step` places below the open one."""
        room = self.model.neighbour(step)
        if room is not None:
            self.open(room)

    def action_swap(self) -> None:
        """Move the focus between the input field and the room list."""
        if self.composer.has_focus:
            self.query_one(Rooms).focus()
        else:
            self.composer.focus()

    async def action_new_room(self) -> None:
        await self._ask_for_room("", "")

    async def _ask_for_room(self, name: str, remark: str) -> None:
        """Show the dialog that creates a room, and open the new room."""

        def created(room: str | None) -> None:
            if room is not None:
                self.open(room)

        await self.push_screen(NewRoom(self.client, name, remark), created)

    async def action_search(self) -> None:
        def found(message: Any) -> None:
            if message is not None:
                self.open(message.room, around=message.sequence)

        await self.push_screen(Search(self.client), found)

    async def action_help(self) -> None:
        await self.push_screen(Help())

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool | None:
        """Disable the global shortcuts while a dialog is open."""
        own = {"help", "search", "new_room", "step", "swap"}
        return not (action in own and len(self.screen_stack) > 1)


def _placeholder(room: Room | None) -> str:
    """Return the placeholder text of the empty input field."""
    if room is None:
        return "Ctrl-N creates a room"
    return "archived" if room.archived else f"send a message to {looks.one_line(room.name)}"


def _typing(names: list[str]) -> Text:
    """Format the indicator of who is typing."""
    shown = [looks.one_line(name) for name in names]
    match shown:
        case []:
            return Text()
        case [one]:
            words = f"{one} is typing ..."
        case [one, two]:
            words = f"{one} and {two} are typing ..."
        case _:
            words = f"{len(shown)} people are typing ..."
    return Text(words, style=f"italic {looks.DIM}")
