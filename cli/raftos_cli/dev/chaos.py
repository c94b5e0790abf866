"""`raftos dev chaos`: strike a local cluster while it is written to, and see whether it kept its word.

One writer for each member posts to a room, each message once, and notes what was acknowledged. Meanwhile
one member at a time is killed, paused, restarted, or made to hand over: a majority is always there. In the
end all are back, and the room is read at each of them. Every acknowledged message has to be there, once, at
its sequence; each writer's messages in the order in which they were sent; the room the same everywhere.
"""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import click
import msgspec

from raftos.errors import Conflict, RaftosError
from raftos_cli.common.base import Command, Duration, Invocation, WholeNumber, pass_invocation
from raftos_cli.common.output import Column, print_table
from raftos_cli.dev.location import changing
from raftos_cli.dev.members import client_of, refuse_stopped

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos_cli.dev.cluster import DevCluster, Member

FEWEST_MEMBERS = 3
REST_S = (0.5, 2.0)
"""Between two faults, so that the cluster has time to be whole again."""
LASTS_S = (0.3, 4.0)
BACK_S = 30.0
COLUMNS = (
    Column("FAULT"),
    Column("TIMES", number=True),
    Column("ACKNOWLEDGED", number=True),
    Column("LONGEST GAP", number=True),
)


class Post(msgspec.Struct, frozen=True):
    """An acknowledged message: when, by `time.monotonic()`, and at which sequence."""

    text: str
    sequence: int
    at_s: float


class Fault(msgspec.Struct, frozen=True):
    """One fault, from its begin until the member was back."""

    kind: str
    began_s: float
    ended_s: float


class Writer(threading.Thread):
    """Posts message after message, each known by its text, to one member first."""

    def __init__(self, name: str, client: Client, room: str, stop: threading.Event) -> None:
        super().__init__(name=name, daemon=True)
        self._client = client
        self._room = room
        self._stopping = stop
        self.posts: list[Post] = []
        self.unknown = 0
        self.refused = 0

    def run(self) -> None:
        number = 0
        while not self._stopping.is_set():
            number += 1
            text = f"{self.name} {number}"
            try:
                posted = self._client.chat.send(self._room, text, sender=self.name)
            except RaftosError as error:
                self.refused += error.code == "no_quorum"
                self.unknown += error.code != "no_quorum"
            else:
                self.posts.append(Post(text, posted.sequence, time.monotonic()))


@click.command(
    "chaos",
    cls=Command,
    examples="""
        raftos dev chaos --duration 60s
        raftos dev chaos --duration 10m --seed 7
    """,
)
@click.option(
    "--duration",
    type=Duration(),
    default=60.0,
    metavar="DURATION",
    help="How long to inject faults.  [default: 60s]",
)
@click.option(
    "--seed",
    type=WholeNumber(0),
    metavar="N",
    help="Random seed, to repeat the same faults.  [default: random]",
)
@pass_invocation
def chaos(run: Invocation, duration: float, seed: int | None) -> int:
    """Inject faults under load and verify acknowledged writes.

    Kills, pauses and restarts members, and transfers leadership. Exits 1 if a message is missing, duplicated
    or out of order on any member.
    """
    seed = random.randrange(1_000_000) if seed is None else seed  # noqa: S311 - faults are no secret
    with changing(run) as cluster:
        refuse_stopped(cluster)
        if len(cluster.active) < FEWEST_MEMBERS or len(cluster.living()) < len(cluster.machines):
            raise Conflict(
                f"this needs at least {FEWEST_MEMBERS} members, all running; see `raftos dev status`"
            )
        room = f"chaos-{seed}-{int(time.time())}"
        run.output.remark(f"Seed {seed}; the messages are in the room {room}.")
        with _writing(cluster, room) as writers:
            faults = list(_strike(run, cluster, time.monotonic() + duration, random.Random(seed)))  # noqa: S311
        broken = list(_broken(cluster, room, writers))
    posts = sorted((post for writer in writers for post in writer.posts), key=lambda post: post.at_s)
    value = {
        "seed": seed,
        "room": room,
        "acknowledged": len(posts),
        "unknown": sum(writer.unknown for writer in writers),
        "refused": sum(writer.refused for writer in writers),
        "longest_gap_ms": _longest_gap_ms(posts, 0, float("inf")),
        "faults": [_row(kind, faults, posts) for kind in sorted({fault.kind for fault in faults})],
        "broken": broken,
    }
    run.output.data(value, lambda: _tell(value))
    for sentence in broken:
        run.output.say(sentence)
    return 1 if broken else 0


@contextmanager
def _writing(cluster: DevCluster, room: str) -> Iterator[list[Writer]]:
    """A writer for each member, at work within the block."""
    from raftos.client import Client

    stop = threading.Event()
    endpoints = cluster.endpoints
    with ExitStack() as opened:
        clients = [
            opened.enter_context(
                Client([*endpoints[at:], *endpoints[:at]], context=cluster.record.cluster, timeout_s=BACK_S)
            )
            for at in range(len(endpoints))
        ]
        clients[0].chat.create(room)
        writers = [Writer(f"w{at + 1}", client, room, stop) for at, client in enumerate(clients)]
        for writer in writers:
            writer.start()
        try:
            yield writers
        finally:
            stop.set()
            for writer in writers:
                writer.join()


def _strike(run: Invocation, cluster: DevCluster, until_s: float, dice: random.Random) -> Iterator[Fault]:
    """One fault after the other; each member is back before the next one is struck."""
    kinds: dict[str, Callable[[DevCluster, Member, float], None]] = {
        "kill": _kill, "pause": _pause, "restart": _restart, "hand over": _hand_over
    }  # fmt: skip
    while time.monotonic() < until_s:
        kind, member = dice.choice(list(kinds)), dice.choice(cluster.active)
        lasts_s = dice.uniform(*LASTS_S)
        run.output.remark(f"{time.strftime('%H:%M:%S')} {kind} {member.name}")
        began_s = time.monotonic()
        kinds[kind](cluster, member, lasts_s)
        yield Fault(kind, began_s, time.monotonic())
        time.sleep(dice.uniform(*REST_S))


def _kill(cluster: DevCluster, member: Member, lasts_s: float) -> None:
    cluster.kill([member])
    time.sleep(lasts_s)
    _start(cluster, member)


def _pause(cluster: DevCluster, member: Member, lasts_s: float) -> None:
    cluster.pause(member)
    try:
        time.sleep(lasts_s)
    finally:
        cluster.resume(member)
    _wait_back(cluster, member)


def _restart(cluster: DevCluster, member: Member, _lasts_s: float) -> None:
    cluster.stop([member], keep_tasks=True)
    _start(cluster, member)


def _hand_over(cluster: DevCluster, member: Member, _lasts_s: float) -> None:
    with client_of(cluster, None, BACK_S) as client, suppress(RaftosError):  # It may lead already.
        client.leader.transfer(member.name)


def _start(cluster: DevCluster, member: Member) -> None:
    cluster.spawn(member)
    _wait_back(cluster, member)


def _wait_back(cluster: DevCluster, member: Member) -> None:
    from raftos_cli.dev.startup import wait_until_back

    wait_until_back(cluster, member, BACK_S)


# The judgement


def _broken(cluster: DevCluster, room: str, writers: Sequence[Writer]) -> Iterator[str]:
    """A sentence for each promise that was not kept."""
    from raftos.client import Client

    acknowledged = {post.text: post.sequence for writer in writers for post in writer.posts}
    first: list[tuple[int, str]] | None = None
    for member in cluster.active:
        with Client([member.endpoint], context=cluster.record.cluster, timeout_s=BACK_S) as client:
            found = [(message.sequence, message.text or "") for message in client.chat.history(room)]
        yield from (f"{member.name}: {sentence}" for sentence in judged(found, acknowledged))
        if first is not None and found != first:
            yield f"{member.name} has another history than {cluster.active[0].name}"
        first = first or found


def judged(found: Sequence[tuple[int, str]], acknowledged: Mapping[str, int]) -> Iterator[str]:
    """Whatever is wrong with the messages of a room, as sequence and text, at one member."""
    places = {text: sequence for sequence, text in found}
    missing = [text for text, sequence in acknowledged.items() if places.get(text) != sequence]
    if missing:
        yield f"{len(missing)} acknowledged messages are missing, the first of them {missing[0]!r}"
    doubled = [text for text, times in Counter(text for _, text in found).items() if times > 1]
    if doubled:
        yield f"{len(doubled)} messages are there more than once, such as {doubled[0]!r}"
    if [sequence for sequence, _ in found] != list(range(1, len(found) + 1)):
        yield "its sequences have gaps"
    latest: dict[str, int] = {}
    for _, text in found:
        writer, _, number = text.partition(" ")
        if int(number) < latest.get(writer, 0):
            yield f"{text!r} comes after a later message of {writer}"
            return
        latest[writer] = int(number)


def _longest_gap_ms(posts: Sequence[Post], from_s: float, to_s: float) -> int:
    """The longest time without an acknowledgement that touches a span."""
    gaps = [
        later.at_s - earlier.at_s
        for earlier, later in pairwise(posts)
        if later.at_s >= from_s and earlier.at_s <= to_s
    ]
    return round(max(gaps, default=0.0) * 1000)


def _row(kind: str, faults: Sequence[Fault], posts: Sequence[Post]) -> dict[str, Any]:
    own = [fault for fault in faults if fault.kind == kind]
    return {
        "fault": kind,
        "times": len(own),
        "acknowledged": sum(fault.began_s <= post.at_s <= fault.ended_s for fault in own for post in posts),
        "longest_gap_ms": max(_longest_gap_ms(posts, fault.began_s, fault.ended_s) for fault in own),
    }


def _tell(value: dict[str, Any]) -> str:
    rows = [
        [row["fault"], row["times"], row["acknowledged"], f"{row['longest_gap_ms']} ms"]
        for row in value["faults"]
    ]
    print_table(COLUMNS, [*rows, ["in all", sum(row[1] for row in rows), value["acknowledged"],
                                  f"{value['longest_gap_ms']} ms"]])  # fmt: skip
    kept = "Something acknowledged was not kept." if value["broken"] else "Nothing acknowledged was lost."
    return f"\n{kept} Seed {value['seed']}; {value['unknown']} outcomes unknown, {value['refused']} refused."
