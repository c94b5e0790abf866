"""Byte streams to the terminal, commands and ports of a session, for its owner's own login.

Reads and writes carry positions, so each can be retried at any member.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from raftos.errors import Conflict, Denied, LimitReached, NotFound, Unavailable
from raftos.rpc.base import Verb
from raftos.rpc.machines import ATTEMPT_TIMEOUT_S, After, Execution, Relayable, Wait, Written
from raftos.state.command import described
from raftos.state.domains.sessions import SessionId

Cells = Annotated[int, msgspec.Meta(ge=1, le=10_000)]


class TerminalSize(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The size of a terminal, in characters."""

    columns: Cells
    rows: Cells


class StreamRequest(Relayable, frozen=True, kw_only=True):
    id: SessionId
    stream: Annotated[str, msgspec.Meta(max_length=64, description="A random name, chosen by the client.")]


class ConnectStream(StreamRequest, frozen=True, kw_only=True):
    """Open a stream to a session's terminal or port, or to a new command in it.

    It closes if it is not used for 30 s. `conflict` if the session does not run or the port is closed.
    """

    port: Annotated[str | None, described("The name of a port; the terminal by default.")] = None
    size: Annotated[TerminalSize, described("The terminal's columns and rows.")] = TerminalSize(80, 24)
    term: Annotated[str, msgspec.Meta(max_length=64, description="The value of TERM.")] = "xterm-256color"
    argv: Annotated[tuple[str, ...] | None, described("Run this command, in the home directory.")] = None
    ssh: Annotated[bool, described("Run `sshd` for one connection.")] = False

    def __post_init__(self) -> None:
        if (self.port is not None) + (self.argv is not None) + self.ssh > 1:
            raise ValueError("give only one of `port`, `argv` and `ssh`")


class ReadStream(StreamRequest, frozen=True, kw_only=True):
    """Read from a stream, and discard the bytes before `after`."""

    after: After = 0
    wait_ms: Wait = 0


class WriteStream(StreamRequest, frozen=True, kw_only=True):
    """Write to a stream, or resize its terminal."""

    at: Annotated[int, described("The offset of `data` in the input.", minimum=0)] = 0
    data: bytes = b""
    end: Annotated[bool, described("Close the input after this.")] = False
    size: Annotated[TerminalSize | None, described("The terminal's new columns and rows.")] = None


class DisconnectStream(StreamRequest, frozen=True, kw_only=True):
    """Close a stream, and stop its command. The session continues."""


class StreamInfo(msgspec.Struct, frozen=True):
    """A stream."""

    stream: str
    login_path: Annotated[str, described("For the port of an app: a URL path that has its password.")] = ""


_ERRORS = (Denied, NotFound, Conflict, LimitReached, Unavailable)
CONNECT = Verb(
    name="sessions.connect",
    request=ConnectStream,
    answer=StreamInfo,
    raises=_ERRORS,
    attempt_timeout_s=ATTEMPT_TIMEOUT_S,
)
READ = Verb(
    name="sessions.read",
    request=ReadStream,
    answer=Execution,
    raises=_ERRORS,
    attempt_timeout_s=ATTEMPT_TIMEOUT_S,
)
WRITE = Verb(
    name="sessions.write",
    request=WriteStream,
    answer=Written,
    raises=_ERRORS,
    attempt_timeout_s=ATTEMPT_TIMEOUT_S,
)
DISCONNECT = Verb(
    name="sessions.disconnect",
    request=DisconnectStream,
    answer=StreamInfo,
    raises=_ERRORS,
    attempt_timeout_s=ATTEMPT_TIMEOUT_S,
)

VERBS = (CONNECT, READ, WRITE, DISCONNECT)
