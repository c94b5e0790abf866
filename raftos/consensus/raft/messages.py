"""The messages that members exchange: frozen structs, encoded as msgpack arrays and never as pickle.

    Append          -> Acknowledged     AppendEntries: replication and heartbeat (Raft section 5.3)
    VoteRequest     -> VoteGranted      RequestVote (section 5.2)
    PreVote         -> PreVoteAnswer    pre-vote, which does not raise the term (thesis section 9.6)
    StaleTerm                           rejects a message from an older term
    Confirm         -> Confirmed        read index: the leader checks that it still leads (thesis section 6.4)
    BarrierAsked    -> BarrierAnswered  read index: a follower requests the index from the leader
    Forwarded       -> ForwardAnswered  a follower forwards proposals to the leader and gets their results
    TimeoutNow                          leadership transfer (thesis section 3.10)
    SnapshotOffered -> SnapshotWanted   InstallSnapshot: the follower needs compacted entries (section 7)
    SnapshotWanted  -> SnapshotPiece    the follower downloads the snapshot file, by offset
    Removed                             the receiver was removed from the cluster
    Asked           -> Answered         best-effort RPCs between members (status, load)

Messages that affect the log carry the sender's term. The others carry a request id (`Barrier...`,
`Forward...`, `Asked`, `Answered`) or identify a piece of a snapshot file. No message carries the link
generation: the transport drops frames from an older connection before they are decoded.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated

import msgspec

from raftos.errors import UNDECODABLE

Number = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
"""An index, term or offset, bounded so that its successor still fits into 64 bits wherever it is stored."""


class Malformed(msgspec.DecodeError):
    """A frame is not a valid message. The caller must close the link."""


class Message(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base of all messages."""


Entry = tuple[bytes, int, int]
"""A log entry as sent in an append: (command, index, term)."""


class Append(Message, frozen=True, tag=1):
    term: Number
    commit_index: Number
    prev_index: Number
    prev_term: Number
    entries: list[Entry]
    """Consecutive log entries, starting at `prev_index + 1`."""


class Acknowledged(Message, frozen=True, tag=2):
    term: Number
    next_index: Number
    success: bool
    reset: bool
    watching: bool = False
    """Whether clients watch for changes on the follower, so that it needs commit indexes promptly."""


class VoteRequest(Message, frozen=True, tag=3):
    term: Number
    last_index: Number
    last_term: Number


class VoteGranted(Message, frozen=True, tag=4):
    term: Number


class PreVote(Message, frozen=True, tag=5):
    term: Number
    """The term in which the sender would campaign: its current term plus one."""
    last_index: Number
    last_term: Number
    transfer: bool
    question: int
    """The id of this pre-vote round, so that a late response is not counted in the next round."""


class PreVoteAnswer(Message, frozen=True, tag=6):
    term: Number
    """The term from the `PreVote` request."""
    granted: bool
    current_term: Number
    question: int


class StaleTerm(Message, frozen=True, tag=7):
    term: Number


class Confirm(Message, frozen=True, tag=8):
    term: Number
    round: Number


class Confirmed(Message, frozen=True, tag=9):
    term: Number
    round: Number
    """0 confirms no read: it responds to a heartbeat while the acknowledgement waits for a sync."""


class BarrierAsked(Message, frozen=True, tag=10):
    id: int


class BarrierAnswered(Message, frozen=True, tag=11):
    id: int
    index: Number
    """The read index, or 0 if the responder is not the leader and the follower must ask the actual one."""


class Forwarded(Message, frozen=True, tag=12):
    id: int
    time_left_ms: int
    requests: list[bytes]


class Outcome(IntEnum):
    RESULTS = 0
    NOT_LEADER = 1
    """The member that was forwarded these writes is not the leader; the sender must resend them.

    That member does not know them to be committed.
    """
    LATE = 2
    """The forwarded writes timed out in the leader's queue, so they were not appended to the log."""


class ForwardAnswered(Message, frozen=True, tag=13):
    id: int
    outcome: int
    results: list[bytes]


class TimeoutNow(Message, frozen=True, tag=14):
    term: Number


class Asked(Message, frozen=True, tag=15):
    id: int
    channel: int
    body: bytes


class Answered(Message, frozen=True, tag=16):
    id: int
    error: bool
    body: bytes


class SnapshotOffered(Message, frozen=True, tag=17):
    """The leader offers a snapshot, as it has compacted entries that the follower needs.

    The leader repeats the offer until the follower acknowledges the snapshot's index.
    """

    term: Number
    index: Number
    index_term: Number
    """The term of entry `index`, the last entry included in the snapshot."""
    size_bytes: Number
    """The size of the snapshot file."""


class SnapshotWanted(Message, frozen=True, tag=18):
    index: Number
    index_term: Number
    offset: Number


class SnapshotPiece(Message, frozen=True, tag=19):
    index: Number
    index_term: Number
    offset: Number
    data: bytes
    """The snapshot file's bytes at `offset`. Empty if the sender no longer has the snapshot."""


class Removed(Message, frozen=True, tag=20):
    index: Number
    """The log index of the committed configuration from which this message's receiver was removed."""
    term: Number
    """The sender's current term."""


class Gossip(Message, frozen=True, tag=21):
    """Not a Raft message. See `consensus/takeover.py`."""

    position: tuple[Number, Number]
    linked: dict[str, str]
    """The addresses of the sender's linked peers, by id."""
    abandoned: frozenset[tuple[str, str]]
    copies: list[str]
    """The addresses at which copies of the sender were started."""


AnyMessage = (
    Append
    | Acknowledged
    | VoteRequest
    | VoteGranted
    | PreVote
    | PreVoteAnswer
    | StaleTerm
    | Confirm
    | Confirmed
    | BarrierAsked
    | BarrierAnswered
    | Forwarded
    | ForwardAnswered
    | TimeoutNow
    | Asked
    | Answered
    | SnapshotOffered
    | SnapshotWanted
    | SnapshotPiece
    | Removed
    | Gossip
)

encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(AnyMessage)


def decode(frame: bytes) -> AnyMessage:
    """Decode one frame into a message. Raises Malformed if the frame is invalid."""
    try:
        return _decoder.decode(frame)
    except UNDECODABLE as error:
        raise Malformed(str(error)) from error
