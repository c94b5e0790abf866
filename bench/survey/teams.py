"""The same calls as a team's member and as an admin, on one cluster."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import psutil

from bench.harness.figures import Row, median
from bench.harness.team import TEAM, UNVERIFIED
from bench.harness.watchers import open_stream
from bench.survey.inputs import expect_stored, make_tree, wait_replicated
from bench.survey.lab import ONE, VALUE, Lab, concurrently
from bench.survey.timing import Stopwatch, Trial, expect
from raftos.client import Client

MAX_RATIO = 1.25
ROUNDS = 7
EDITED_BYTES = 48 * 2**20
WATCHERS = 70

Work = Callable[[Client, Stopwatch], None]


def repeats(count: int, call: Callable[[Client], object]) -> Work:
    def work(client: Client, watch: Stopwatch) -> None:
        with watch:
            for _ in range(count):
                call(client)

    return work


def calls(lab: Lab, member: Client) -> Iterator[Row]:
    count = lab.size(200)
    prefix = lab.store_keys(1_000)
    room = lab.label()
    member.chat.create(room)
    member.kv.put(ONE, VALUE)
    member.tasks.submit(["true"], count=count, where={"absent": "yes"}, team=TEAM)
    sent_mib: dict[Client, list[float]] = {member: [], lab.admin: []}
    # The same for both, because the contents decide the size of the chunk that an insertion changes.
    content = os.urandom(lab.size(EDITED_BYTES))
    files = lab.size(2_000)

    def stores(size_bytes: int) -> Callable[[Client], object]:
        return lambda client: client.files.put(f"/{lab.name()}", os.urandom(size_bytes))

    def edits(client: Client, watch: Stopwatch) -> None:
        path = f"/{lab.name()}"
        client.files.put(path, content)
        wait_replicated(lab)
        edited = content[:1000] + os.urandom(8) + content[1000:]
        with watch:
            sent_mib[client].append(client.files.put(path, edited).sent_bytes / 2**20)
        expect(client.files.cat(path), edited)

    def stores_tree(client: Client, watch: Stopwatch) -> None:
        name, contents = make_tree(lab, files)
        with watch:
            client.files.put_tree(f"/{name}", lab.folder / name)
        expect_stored(lab, f"/{name}", contents)
        wait_replicated(lab)

    def runs_task(client: Client) -> None:
        expect(client.tasks.wait(client.tasks.submit(["true"], team=TEAM).id).state, "succeeded")

    for what, work in {
        f"{count} puts": repeats(count, lambda client: client.kv.put(lab.name(), VALUE)),
        f"{count} gets": repeats(count, lambda client: expect(client.kv.get(ONE).value, VALUE)),
        "20 listings of 1,000 keys": repeats(
            20, lambda client: expect(len([*client.kv.list(prefix)]), 1_000)
        ),
        f"{count} posts": repeats(count, lambda client: client.chat.send(room, "text")),
        f"20 listings of {count} tasks": repeats(20, lambda client: [*client.tasks.list()]),
        "10 tasks": repeats(10, runs_task),
        "50 files of 1 kB": repeats(50, stores(1_000)),
        f"a tree of {files:,} small files": stores_tree,
        "20 files of 200 kB": repeats(20, stores(200_000)),
        "a new file of 48 MiB": repeats(1, stores(lab.size(EDITED_BYTES))),
        "48 MiB after an insertion": edits,
    }.items():
        yield compared(lab, member, what, work)
    own_mib, admins_mib = map(median, sent_mib.values())
    yield Row("what was sent for that, against an admin", own_mib, "MiB", admins_mib, at_most=True)


def compared(lab: Lab, member: Client, what: str, work: Work) -> Row:
    def as_user(client: Client) -> Trial:
        return lambda watch: work(client, watch)

    trials = as_user(member), as_user(lab.admin)
    return lab.bounded_row(f"{what}, against an admin", *trials, rounds=ROUNDS, max_ratio=MAX_RATIO)


def watchers(lab: Lab) -> Row:
    """Measure a follower's CPU time for writes that many users watch, each with grants of their own."""
    follower = lab.cluster.nodes()[1]
    host, port = follower.endpoint.removeprefix("https://").split(":")
    count = lab.size(2_000)
    tokens: dict[str, list[str]] = {"user": [], "admin": []}
    for number in range(lab.size(WATCHERS)):
        name = f"watcher{number}"
        lab.admin.access.set_policy(name, write=[f"kv:{name}/", f"files:/home/{name}", f"kv:{TEAM}/"])
        tokens["user"].append(lab.admin.access.create_token("user", policies=[name]).token)
        tokens["admin"].append(lab.admin.access.create_token("admin").token)
    cpu_ms: dict[str, list[float]] = {role: [] for role in tokens}
    for role in [*tokens] * lab.size(ROUNDS):
        with ExitStack() as stack:
            for token in tokens[role]:
                stack.enter_context(
                    closing(open_stream(host, int(port), token, UNVERIFIED, keep=False).connection)
                )
            before_s = sum(psutil.Process(follower.pid).cpu_times()[:2])
            concurrently(Stopwatch([]), count, lambda client, _: client.kv.put(ONE, VALUE), in_flight=8)
            time.sleep(0.1)  # The last events are still being sent.
            cpu_ms[role].append(1000 * (sum(psutil.Process(follower.pid).cpu_times()[:2]) - before_s))
    what = f"a member's CPU time for {count:,} puts to {len(tokens['user'])} watchers, against admins"
    return Row(what, median(cpu_ms["user"]), "ms", median(cpu_ms["admin"]), MAX_RATIO, at_most=True)


def rows(lab: Lab) -> Iterator[Row]:
    # Like the admin's client, it starts with the leader.
    endpoints = [node.endpoint for node in lab.cluster.nodes()]
    with Client(endpoints, token=lab.cluster.cli("token", "show").strip()) as member:
        yield from calls(lab, member)
    yield watchers(lab)
