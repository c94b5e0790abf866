"""`raftos dev chaos`: injects faults into a local cluster under load and verifies acknowledged writes.

One writer per member posts unique messages to a room and records the acknowledgements. Meanwhile one member
at a time gets one of the faults in `faults.py`, so a quorum always remains. Afterwards the room is
read from every member. Each acknowledged message must appear once at its sequence number, each writer's
messages must be in order, and all members must agree.
"""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import click
import msgspec

from raftos.errors import Conflict, RaftosError
from raftos_cli.common.base import Command, Duration, Invocation, WholeNumber, pass_invocation
from raftos_cli.common.output import Column, print_table
from raftos_cli.dev.faults import DEFAULT_FAULTS, FAULTS, RECOVERY_TIMEOUT_S, require_possible
from raftos_cli.dev.location import locked_cluster
from raftos_cli.dev.members import require_running

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.dev.cluster import DevCluster

MIN_MEMBERS = 3
REST_S = (0.5, 2.0)
"""The range of the pause between faults, in seconds, which lets the cluster recover."""
FAULT_DURATION_S = (0.3, 4.0)
COLUMNS = (
    Column("FAULT"),
    Column("TIMES", number=True),
    Column("ACKNOWLEDGED", number=True),
    Column("LONGEST GAP", number=True),
)


class Post(msgspec.Struct, frozen=True):
    """An acknowledged message, with its sequence number and the `time.monotonic()` of the response."""

    text: str
    sequence: int
    at_s: float


class Fault(msgspec.Struct, frozen=True):
    """An injected fault, lasting from its start until the member had recovered."""

    kind: str
    began_s: float
    ended_s: float


class Writer(threading.Thread):
    """A thread that posts uniquely numbered messages, preferring one member."""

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
        raftos dev chaos --fault all
        raftos dev chaos --fault damage --fault slow-disk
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
@click.option(
    "--fault",
    "chosen",
    type=click.Choice([*(each.replace(" ", "-") for each in FAULTS), "all"]),
    multiple=True,
    metavar="KIND",
    help="kill, pause, restart, hand-over, damage, slow-disk, overload, crash, partition or all; "
    "repeatable.  [default: the first four]",
)
@pass_invocation
def chaos(run: Invocation, duration: float, seed: int | None, chosen: tuple[str, ...]) -> int:
    """Inject faults under load and verify acknowledged writes.

    Kills, pauses and restarts members, and transfers leadership. `damage` corrupts a member's journal or
    state and waits for its repair, which can restart its tasks. `slow-disk` needs strace. Exits 1 if a
    message is missing, duplicated or out of order on any member.
    """
    kinds = [each for each in FAULTS if {"all", each.replace(" ", "-")} & set(chosen)] or DEFAULT_FAULTS
    seed = random.randrange(1_000_000) if seed is None else seed  # noqa: S311 - not security-sensitive
    with locked_cluster(run) as cluster:
        require_running(cluster)
        if len(cluster.active) < MIN_MEMBERS or not all(map(cluster.process, cluster.machines)):
            raise Conflict(f"this needs at least {MIN_MEMBERS} members, all running; see `raftos dev status`")
        require_possible(cluster, kinds)
        room = f"chaos-{seed}-{int(time.time())}"
        run.output.remark(f"Seed {seed}; the messages are in the room {room}.")
        with _writing(cluster, room) as writers:
            rng = random.Random(seed)  # noqa: S311
            faults = list(_inject_faults(run, cluster, kinds, time.monotonic() + duration, rng))
        broken = list(_verify(cluster, room, writers))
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
    run.output.data(value, lambda: _print_report(value))
    for violation in broken:
        run.output.say(violation)
    return 1 if broken else 0


@contextmanager
def _writing(cluster: DevCluster, room: str) -> Iterator[list[Writer]]:
    """Run one writer per member for the duration of the block."""
    from raftos.client import Client

    stop = threading.Event()
    endpoints = cluster.endpoints
    with ExitStack() as opened:
        clients = [
            opened.enter_context(
                Client(
                    [*endpoints[at:], *endpoints[:at]],
                    context=cluster.record.cluster,
                    timeout_s=RECOVERY_TIMEOUT_S,
                )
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


def _inject_faults(
    run: Invocation, cluster: DevCluster, kinds: Sequence[str], until_s: float, rng: random.Random
) -> Iterator[Fault]:
    """Inject random faults until `until_s`. Each member recovers before the next fault."""
    while time.monotonic() < until_s:
        kind = rng.choice(kinds)
        member = rng.choice(cluster.active)
        duration_s = rng.uniform(*FAULT_DURATION_S)
        run.output.remark(f"{time.strftime('%H:%M:%S')} {kind} {member.name}")
        began_s = time.monotonic()
        FAULTS[kind](cluster, member, duration_s)
        yield Fault(kind, began_s, time.monotonic())
        time.sleep(rng.uniform(*REST_S))


# Verifying the acknowledged writes after the run.


def _verify(cluster: DevCluster, room: str, writers: Sequence[Writer]) -> Iterator[str]:
    """Read the room from every member, and yield a message for each violated guarantee."""
    from raftos.client import Client

    acknowledged = {post.text: post.sequence for writer in writers for post in writer.posts}
    first: list[tuple[int, str]] | None = None
    for member in cluster.active:
        with Client(
            [member.endpoint], context=cluster.record.cluster, timeout_s=RECOVERY_TIMEOUT_S
        ) as client:
            found = [(message.sequence, message.text or "") for message in client.chat.history(room)]
        yield from (f"{member.name}: {violation}" for violation in find_violations(found, acknowledged))
        if first is not None and found != first:
            yield f"{member.name} has a different history from {cluster.active[0].name}"
        first = first or found


def find_violations(found: Sequence[tuple[int, str]], acknowledged: Mapping[str, int]) -> Iterator[str]:
    """Yield the violations in one member's history, given as (sequence, text) pairs."""
    places = {text: sequence for sequence, text in found}
    missing = [text for text, sequence in acknowledged.items() if places.get(text) != sequence]
    if missing:
        yield f"{len(missing)} acknowledged messages are missing, the first of them {missing[0]!r}"
    doubled = [text for text, times in Counter(text for _, text in found).items() if times > 1]
    if doubled:
        yield f"{len(doubled)} messages are duplicated, such as {doubled[0]!r}"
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
    """Return the longest interval between acknowledgements that overlaps `from_s` to `to_s`."""
    gaps = [
        later.at_s - earlier.at_s
        for earlier, later in pairwise(posts)
        if later.at_s >= from_s and earlier.at_s <= to_s
    ]
    return round(max(gaps, default=0.0) * 1000)


def _row(kind: str, faults: Sequence[Fault], posts: Sequence[Post]) -> dict[str, Any]:
    """Summarize the faults of one kind: their count, the writes during them and the longest gap."""
    own = [fault for fault in faults if fault.kind == kind]
    return {
        "fault": kind,
        "times": len(own),
        "acknowledged": sum(fault.began_s <= post.at_s <= fault.ended_s for fault in own for post in posts),
        "longest_gap_ms": max(_longest_gap_ms(posts, fault.began_s, fault.ended_s) for fault in own),
    }


def _print_report(value: dict[str, Any]) -> str:
    """Print the table of faults, and return the closing verdict."""
    rows = [
        [row["fault"], row["times"], row["acknowledged"], f"{row['longest_gap_ms']} ms"]
        for row in value["faults"]
    ]
    print_table(COLUMNS, [*rows, ["in all", sum(row[1] for row in rows), value["acknowledged"],
                                  f"{value['longest_gap_ms']} ms"]])  # fmt: skip
    kept = (
        "Verification of acknowledged writes failed." if value["broken"] else "Nothing acknowledged was lost."
    )
    return f"\n{kept} Seed {value['seed']}; {value['unknown']} outcomes unknown, {value['refused']} refused."
