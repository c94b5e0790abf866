"""Widgets of the terminal chat. Each renders part of the model and turns key presses into messages."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import ClassVar

from rich.segment import Segment
from rich.style import Style
from rich.text import Text
from textual import events
from textual.app import RenderResult
from textual.binding import Binding, BindingType
from textual.geometry import Region, Size
from textual.message import Message as Signal
from textual.reactive import reactive
from textual.scroll_view import ScrollView
from textual.strip import Strip
from textual.widget import Widget
from textual.widgets import Input, OptionList, TextArea
from textual.widgets.option_list import Option

from raftos_cli.chat.tui import text as looks
from raftos_cli.chat.tui.blocks import Block, blocks
from raftos_cli.chat.tui.model import TYPING, Model, Room, Window

GUTTER = 2
NEW_LINE = {"ctrl+j", "alt+enter", "shift+enter"}
NEAR_LINES = 3
"""Scrolling to within this many lines of either end of the loaded messages fetches another page."""


class Messages(ScrollView, can_focus=True):
    """The open room's message list. It has a selection while focused, and keeps its scroll position."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("up,k", "move(-1)", show=False),
        Binding("down,j", "move(1)", show=False),
        Binding("home", "top", show=False),
        Binding("end", "bottom", show=False),
        Binding("enter,r", "act('reply')", show=False),
        Binding("e", "act('edit')", show=False),
        Binding("d", "act('drop')", show=False),
        Binding("s", "act('again')", show=False),
        Binding("u", "catch_up(False)", show=False),
        Binding("m", "catch_up(True)", show=False),
        Binding("escape", "leave", show=False),
    ]

    class CaughtUp(Signal):
        """Posted when the user asks for the first unread message, or `skips` all of them."""

        def __init__(self, *, skips: bool) -> None:
            super().__init__()
            self.skips = skips

    class Edge(Signal):
        """Posted when the view nears the start (`side` -1) or the end (1) of the loaded messages."""

        def __init__(self, side: int) -> None:
            super().__init__()
            self.side = side

    class Acted(Signal):
        """Posted when the user requests an action on the selected message."""

        def __init__(self, what: str, key: int) -> None:
            super().__init__()
            self.what = what
            self.key = key

    class Left(Signal):
        """Posted when the user leaves the message list."""

    selected: reactive[int | None] = reactive(None)

    def __init__(self, model: Model) -> None:
        super().__init__(id="messages")
        self._model = model
        self._window: Window | None = None
        """The window that `_blocks` show."""
        self._blocks: Sequence[Block] = ()
        self._tops: Sequence[int] = ()
        self._height = 0

    # Drawing the message list.

    def update(self, *, jump_to: int | None = None, start_at: int | None = None) -> None:
        """Redraw from the model, and select the message `jump_to`, or scroll `start_at` to the top.

        Without either, stay at the bottom if already there; otherwise keep the top line in place.
        """
        was_at_end = self._model.at_bottom
        place = self._place() if self._window is self._model.window else None
        self._window = self._model.window
        self._lay_out()
        if jump_to is not None:
            self.selected = jump_to
            self._reveal()
        elif start_at is not None:
            self._restore(start_at, NEAR_LINES)
        elif was_at_end:
            self._follow(place)
        elif place is not None:
            self._restore(*place)
        self._note_shown()
        if self.has_focus and self.selected not in self._keys():
            self._select_end()
        self._model.at_bottom = self._is_at_end()
        self.refresh()

    def _follow(self, place: tuple[int, int] | None) -> None:
        """Scroll to the end. If a burst would take unread messages out of the view, stop at the first."""
        room = self._model.room
        was_past = room is None or place is None or place[0] > room.first_unread
        self.scroll_end(animate=False, immediate=True, force=True)
        if room is not None and room.unread and not was_past and self.is_past(room.first_unread):
            self._restore(room.first_unread, NEAR_LINES)

    def _visible(self) -> list[int]:
        """Return the sequences of the messages that are at least partly in the view."""
        first = max(bisect_right(self._tops, self.scroll_offset.y) - 1, 0)
        end = bisect_left(self._tops, self.scroll_offset.y + self.scrollable_content_region.height)
        return [block.key for block in self._blocks[first:end] if block.key is not None and block.key > 0]

    def is_past(self, sequence: int) -> bool:
        """Whether the view shows only later messages."""
        return any(first > sequence for first in self._visible()[:1])

    def _note_shown(self) -> None:
        if visible := self._visible():
            self._model.note_shown(visible[0], visible[-1])

    def _lay_out(self) -> None:
        width = self.scrollable_content_region.width
        self._blocks = blocks(self._model, max(width - GUTTER - 1, 20))
        self._tops = [0, *accumulate(len(block.lines) for block in self._blocks)]
        self._height = self._tops[-1]
        self.virtual_size = Size(width, self._height)

    def _is_at_end(self) -> bool:
        return self.scroll_offset.y >= self.max_scroll_y

    def _place(self) -> tuple[int, int] | None:
        """Return the key of the first visible message and its offset in lines from the top of the view."""
        first = bisect_right(self._tops, self.scroll_offset.y) - 1
        for number, block in enumerate(self._blocks[max(first, 0) :], max(first, 0)):
            if block.key is not None:
                return block.key, self._tops[number] - self.scroll_offset.y
        return None

    def _restore(self, key: int, below: int) -> None:
        """Scroll so that the message `key` is `below` lines under the top of the view."""
        for block, top in zip(self._blocks, self._tops, strict=False):
            if block.key == key:
                self.scroll_to(y=top - below, animate=False, immediate=True, force=True)

    def render_line(self, y: int) -> Strip:
        line = y + self.scroll_offset.y
        width = self.scrollable_content_region.width
        base = self.rich_style
        if not 0 <= line < self._height:
            return Strip.blank(width, base)
        number = bisect_right(self._tops, line) - 1
        block = self._blocks[number]
        chosen = block.key is not None and block.key == self.selected and self.has_focus
        text = block.lines[line - self._tops[number]]
        if chosen := chosen and bool(text):
            base += _RAISED
        style = base + self.app.console.get_style(
            text.style
        )  # Apply the text's base style here: Rich omits it if the text has no spans.
        segments = [_GUTTERS[chosen], *text.render(self.app.console)]
        strip = Strip(Segment.apply_style(segments, style), GUTTER + text.cell_len)
        return strip.adjust_cell_length(width, base)

    # Scrolling the message list.

    def on_resize(self, _event: events.Resize) -> None:
        self.update()

    def watch_scroll_y(self, old_value: float, new_value: float) -> None:
        super().watch_scroll_y(old_value, new_value)
        self._model.at_bottom = self._is_at_end()
        self._note_shown()
        if new_value <= NEAR_LINES and new_value < old_value:
            self.post_message(self.Edge(-1))
        elif self.max_scroll_y - new_value <= NEAR_LINES and new_value > old_value:
            self.post_message(self.Edge(1))

    def page(self, step: int) -> None:
        """Scroll by `step` pages without changing the selection."""
        lines = max(self.scrollable_content_region.height - 2, 1)
        self.scroll_to(y=self.scroll_offset.y + step * lines, animate=False, immediate=True, force=True)
        if self.scroll_offset.y <= NEAR_LINES and step < 0:
            self.post_message(self.Edge(-1))
        elif self._is_at_end() and step > 0:
            self.post_message(self.Edge(1))

    # Selecting a message with the keyboard.

    def on_focus(self) -> None:
        if self.selected not in self._keys():
            self._select_end()

    def on_blur(self) -> None:
        self.selected = None

    def watch_selected(self) -> None:
        self.refresh()

    def _keys(self) -> list[int]:
        """Return the keys of the messages that can be selected, from top to bottom."""
        return [block.key for block in self._blocks if block.key is not None]

    def _select_end(self) -> None:
        """Select the last visible message."""
        bottom = self.scroll_offset.y + self.scrollable_content_region.height
        seen = [
            block.key
            for block, top in zip(self._blocks, self._tops, strict=False)
            if block.key is not None and top < bottom
        ]
        self.selected = seen[-1] if seen else None

    def action_move(self, step: int) -> None:
        """Move the selection by `step` messages, and request another page near either end."""
        keys = self._keys()
        if self.selected not in keys:
            self._select_end()
            return
        at = keys.index(self.selected) + step
        if at >= len(keys) and not self._model.has_newer:
            self.post_message(self.Left())
        elif 0 <= at < len(keys):
            self.selected = keys[at]
            self._reveal()
        if at <= 0:
            self.post_message(self.Edge(-1))
        elif at >= len(keys) - 1:
            self.post_message(self.Edge(1))

    def _reveal(self) -> None:
        """Scroll the selected message into view."""
        for block, top in zip(self._blocks, self._tops, strict=False):
            if block.key is not None and block.key == self.selected:
                region = Region(0, top, 1, len(block.lines))
                self.scroll_to_region(region, animate=False, immediate=True, force=True)

    def action_top(self) -> None:
        self.selected = next(iter(self._keys()), None)
        self.scroll_home(animate=False, immediate=True, force=True)
        self.post_message(self.Edge(-1))

    def action_bottom(self) -> None:
        self.post_message(self.Left())

    def action_act(self, what: str) -> None:
        if self.selected is not None:
            self.post_message(self.Acted(what, self.selected))

    def action_catch_up(self, skips: bool) -> None:
        self.post_message(self.CaughtUp(skips=skips))

    def action_leave(self) -> None:
        self.post_message(self.Left())


_GUTTERS = {False: Segment(" " * GUTTER), True: Segment("\u2590 ", Style.parse(looks.ACCENT))}
_RAISED = Style.parse(f"on {looks.RAISED}")


class Rooms(OptionList):
    """The room list, with unread counts and archived rooms marked."""

    def __init__(self, model: Model) -> None:
        super().__init__(id="rooms", compact=True)
        self._model = model
        self._shown: list[tuple[str, bool, int, bool]] = []

    def update(self) -> None:
        """Redraw the rooms that have changed in the model."""
        opened = self._model.window.room if self._model.window else None
        rooms = self._model.listed()
        shown = [(room.name, room.archived, room.missed, room.name == opened) for room in rooms]
        if [name for name, *_ in shown] == [name for name, *_ in self._shown]:
            for at, room in enumerate(rooms):
                if shown[at] != self._shown[at]:
                    self.replace_option_prompt_at_index(at, self._prompt(room, opened))
        else:
            self._replace_all(rooms, opened)
        if shown != self._shown and not self.has_focus:
            self.highlighted = next((at for at, room in enumerate(rooms) if room.name == opened), None)
        self._shown = shown

    def _replace_all(self, rooms: Sequence[Room], opened: str | None) -> None:
        """Rebuild the room list, and keep the same room highlighted."""
        pointed = self.highlighted_option.id if self.highlighted_option else None
        self.set_options([Option(self._prompt(room, opened), id=room.name) for room in rooms])
        self.highlighted = next((at for at, room in enumerate(rooms) if room.name == pointed), None)

    def on_blur(self) -> None:
        opened = self._model.window.room if self._model.window else None
        names = [name for name, *_ in self._shown]
        self.highlighted = names.index(opened) if opened in names else None

    def _prompt(self, room: Room, opened: str | None) -> Text:
        """Format a room's line, with its unread count."""
        width = max(self.scrollable_content_region.width - 2, 10)
        count = _count(room.missed) if room.name != opened else ""
        if room.name == opened:
            style = f"bold {looks.ACCENT}"
        elif room.archived:
            style = f"italic {looks.FAINT}"
        else:
            style = f"bold {looks.PLAIN}" if room.missed else looks.DIM
        name = looks.clipped(Text(looks.one_line(room.name), style=style), width - len(count) - 1)
        gap = " " * (width - name.cell_len - len(count))
        return Text.assemble(name, gap, (count, f"bold {looks.WARNING}"), no_wrap=True)


def _count(unread: int) -> str:
    """Format an unread count; empty for 0."""
    return "" if not unread else str(unread) if unread < 1000 else "999+"


class People(Widget):
    """The list of users present in the open room."""

    def __init__(self, model: Model) -> None:
        super().__init__(id="people")
        self._model = model

    def update(self) -> None:
        self.styles.height = min(len(self._model.people), 8) + 1
        self.refresh()

    def render(self) -> RenderResult:
        lines = [Text("here", style=looks.FAINT)]
        for person in self._model.people:
            typing = " \u2026" if person.state == TYPING and person.name != self._model.user else ""
            dot = Text("\u25cf ", style=looks.sender_colour(person.name))
            name = Text(looks.one_line(person.name), style=looks.DIM)
            lines.append(Text.assemble(dot, looks.clipped(name, self.size.width - 4), (typing, looks.ACCENT)))
        return Text("\n", no_wrap=True).join(lines)


class Composer(TextArea):
    """The message input field. Enter sends; Ctrl-J or Alt-Enter inserts a newline."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("up", "up_or_select", show=False),
        Binding("pageup", "page(-1)", show=False),
        Binding("pagedown", "page(1)", show=False),
        Binding("escape", "cancel", show=False),
    ]

    class Sent(Signal):
        """Posted when the user submits a text. The composer has already been cleared."""

        def __init__(self, text: str) -> None:
            super().__init__()
            self.text = text

    class Paged(Signal):
        """Posted to scroll the message list by `step` pages."""

        def __init__(self, step: int) -> None:
            super().__init__()
            self.step = step

    class Selecting(Signal):
        """Posted when the user moves up from the composer to select a message."""

    class Cancelled(Signal):
        """Posted when the user cancels a reply or an edit."""

    def __init__(self) -> None:
        super().__init__(id="composer", compact=True, highlight_cursor_line=False)

    async def _on_key(self, event: events.Key) -> None:
        # Handle Enter here: a Textual key binding would run later, possibly after further keystrokes were
        # inserted as text.
        if event.key == "enter":
            self._send()
        elif event.key in NEW_LINE:
            self.insert("\n")
        else:
            return
        event.stop()
        event.prevent_default()

    async def _on_paste(self, event: events.Paste) -> None:
        event.prevent_default()
        event.stop()
        if not self.read_only:
            self.replace(looks.sendable(event.text), *self.selection)

    def _send(self) -> None:
        """Submit the text and clear the field, unless it is blank or read-only."""
        text = looks.sendable(self.text)
        if text and not self.read_only:
            self.load_text("")
            self.post_message(self.Sent(text))

    def action_up_or_select(self) -> None:
        if (
            self.cursor_location[0] == 0
            and self.wrapped_document.location_to_offset(self.cursor_location).y == 0
        ):
            self.post_message(self.Selecting())
        else:
            self.action_cursor_up()

    def action_page(self, step: int) -> None:
        self.post_message(self.Paged(step))

    def action_cancel(self) -> None:
        self.post_message(self.Cancelled())


class Field(Input):
    """A single-line input that sanitizes pasted text."""

    def _on_paste(self, event: events.Paste) -> None:
        event.prevent_default()
        event.stop()
        self.insert_text_at_cursor(looks.one_line(event.text))


class Line(Widget):
    """A status line with left-aligned text, and right-aligned text if it fits."""

    left: reactive[Text] = reactive(Text(), layout=False)
    right: reactive[Text] = reactive(Text(), layout=False)

    def render(self) -> RenderResult:
        width = self.content_size.width
        left = looks.clipped(self.left, width)
        room = width - left.cell_len - 2
        if self.right.cell_len > room:
            return left
        return Text.assemble(left, " " * (width - left.cell_len - self.right.cell_len), self.right)
