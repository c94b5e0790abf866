"""Message layout: each message becomes a block of lines, wrapped to a width.

    Saturday, 21 November ----------------------
    ada  10:41
    The text of a message, wrapped, with its sequence         12
    number in the right margin.
    | grace: A quotation of the message replied to
    A quick follow-up by the same sender has no header.       13

A block depends only on its arguments and is cached, so a redraw lays out only the new messages.
"""

from __future__ import annotations

from datetime import date, timedelta
from functools import lru_cache
from itertools import chain

import msgspec
from rich.console import Console
from rich.text import Text

from raftos.common.mentions import mention_pattern
from raftos.state.domains.chat import Message
from raftos_cli.chat.tui import text as looks
from raftos_cli.chat.tui.model import Model, Outgoing, Window

GROUPING_INTERVAL = timedelta(minutes=5)
MAX_LINES = 200
"""Maximum lines displayed of one message; the rest is truncated."""
_CONSOLE = Console(width=80, color_system=None, legacy_windows=False)


class Block(msgspec.Struct, frozen=True):
    """The rendered lines of one message or separator.

    `key` is a message's sequence number, an outgoing message's key, or None if the block cannot be selected.
    """

    key: int | None
    lines: tuple[Text, ...]


class Setting(msgspec.Struct, frozen=True):
    """Layout options of one message. `margin` cells on the right are reserved for its sequence number."""

    width: int
    margin: int
    headed: bool
    spaced: bool
    user: str = ""
    """The name whose mentions are highlighted."""


def blocks(model: Model, width: int) -> list[Block]:
    """Lay out the open room from top to bottom."""
    window = model.window
    if window is None:
        return []
    margin = len(str(max(window.high, 1))) + 2
    result: list[Block] = [_beginning(model, width)]
    before: Message | None = None
    for message in window.messages:
        if before is None or looks.local(before.sent_at).date() != looks.local(message.sent_at).date():
            result.append(_day(looks.local(message.sent_at).date(), width))
            before = None
        if message.sequence == window.unread_from and message is not window.messages[0]:
            result.append(_rule("new", width, looks.ACCENT))
            before = None
        headed = before is None or not _continues(before, message)
        setting = Setting(width, margin, headed, spaced=headed and before is not None, user=model.user)
        result.append(_message(message, _quoted(window, message), setting))
        before = message
    return result + [_outgoing(each, model.user, width) for each in model.outgoing_here()]


def _continues(before: Message, message: Message) -> bool:
    """Return whether a message follows its sender's previous one closely enough to need no header."""
    elapsed = looks.local(message.sent_at) - looks.local(before.sent_at)
    return (before.sender, before.login) == (message.sender, message.login) and elapsed < GROUPING_INTERVAL


def _quoted(window: Window, message: Message) -> tuple[str, str] | None:
    """Return the sender and text of the message that `message` replies to, or None."""
    if message.reply_to is None:
        return None
    original = window.message(message.reply_to)
    if original is None:
        return ("", f"message {message.reply_to}")
    return (original.sender, "(redacted)" if original.redacted else original.text[:400])


# Laying out individual messages and separators.


@lru_cache(maxsize=4096)
def _message(message: Message, quoted: tuple[str, str] | None, setting: Setting) -> Block:
    """Lay out one message, with its header and quotation."""
    head = [_head(message, setting.width)] if setting.headed else []
    room = setting.width - setting.margin
    quotation = [_quotation(*quoted, room)] if quoted else []
    first, *rest = wrapped(_body(message, setting.user), room)
    body = [_with_margin(first, str(message.sequence), setting.width), *rest]
    space = [Text()] if setting.spaced else []
    return Block(message.sequence, tuple(chain(space, head, quotation, body)))


def _head(message: Message, width: int) -> Text:
    """Format a message's header: its sender and time."""
    time = looks.local(message.sent_at).strftime("  %H:%M")
    # Give the login name its space first, so that a long sender name cannot hide it.
    login = looks.clipped(Text(looks.clean(message.attribution), looks.FAINT), (width - len(time)) * 2 // 3)
    name = looks.clipped(looks.sender_text(message.sender), width - len(time) - login.cell_len)
    return Text.assemble(name, login, (time, looks.FAINT))


def _body(message: Message, user: str) -> Text:
    """Return a message's styled text, marked if it was edited or redacted."""
    if message.redacted:
        return Text("message redacted", style=f"italic {looks.FAINT}")
    text = Text(looks.clean(message.text), style=looks.PLAIN)
    if user and message.sender != user:
        text.highlight_regex(mention_pattern(user), f"bold reverse {looks.WARNING}")
    if message.edited_at is not None:
        text.append("  (edited)", style=f"italic {looks.FAINT}")
    return text


def _quotation(sender: str, text: str, width: int) -> Text:
    """Format the one-line quotation above a reply."""
    colour = looks.sender_colour(sender) if sender else looks.FAINT
    name = (f"{looks.one_line(sender)}  ", colour) if sender else ""
    line = Text.assemble(("\u258f ", colour), name, (looks.one_line(text), looks.DIM))
    return looks.clipped(line, width)


def _outgoing(outgoing: Outgoing, user: str, width: int) -> Block:
    """Lay out an outgoing message with its delivery status."""
    title = "" if outgoing.edits is None else f"  message {outgoing.edits} becomes"
    head = looks.clipped(Text.assemble(looks.sender_text(user), (title, looks.FAINT)), width)
    body = wrapped(Text(looks.clean(outgoing.text), style=looks.DIM), width - 2)
    return Block(outgoing.key, (Text(), head, *body, *_delivery_status(outgoing, width)))


def _delivery_status(outgoing: Outgoing, width: int) -> list[Text]:
    what = "not sent" if outgoing.edits is None else "not edited"
    match outgoing.state:
        case "failed":
            return wrapped(Text(f"\u2717 {what}: {outgoing.reason}", style=looks.DANGER), width)
        case "unknown":
            return wrapped(Text(f"? outcome unknown: {outgoing.reason}", style=looks.WARNING), width)
        case _:
            return [Text("\u2026 sending", style=f"italic {looks.FAINT}")]


def _beginning(model: Model, width: int) -> Block:
    """Lay out the first line of the view, which says whether there are older messages."""
    room = model.room
    if room is None:
        return Block(None, ())
    if model.has_older:
        words = "older messages"
    elif room.first > 1:
        words = f"messages before {room.first} are no longer kept"
    else:
        words = f"start of {looks.one_line(room.name)}"
    return Block(None, (looks.clipped(Text(words, style=f"italic {looks.FAINT}"), width),))


@lru_cache(maxsize=256)
def _day(day: date, width: int) -> Block:
    """Lay out the separator before the messages of a day."""
    return _rule(day.strftime(f"%A, {day.day} %B %Y"), width, looks.FAINT)


def _rule(title: str, width: int, colour: str) -> Block:
    """Lay out a horizontal line with a title in its middle."""
    left = max(2, (width - len(title) - 2) // 2)
    right = max(2, width - len(title) - 2 - left)
    line_colour = looks.LINE if colour == looks.FAINT else colour
    line = Text.assemble(
        ("\u2500" * left, line_colour), (f" {title} ", colour), ("\u2500" * right, line_colour)
    )
    return Block(None, (Text(), looks.clipped(line, width)))


# Wrapping text into lines.


def wrapped(text: Text, width: int) -> list[Text]:
    """Wrap text to `width` cells, and return between one line and MAX_LINES plus a truncation note."""
    lines = list(text.wrap(_CONSOLE, max(width, 8), overflow="fold"))
    if len(lines) > MAX_LINES:
        left_out = len(lines) - MAX_LINES
        lines[MAX_LINES:] = [Text(f"({left_out} more lines)", style=f"italic {looks.FAINT}")]
    return lines or [Text()]


def _with_margin(line: Text, mark: str, width: int) -> Text:
    """Pad a line to `width`, with `mark` at its right end."""
    line = looks.clipped(line, width - len(mark) - 1)
    return Text.assemble(line, " " * (width - len(mark) - line.cell_len), (mark, looks.FAINT))
