"""Watchers of a real cluster receive every event once and in order, despite disconnects and crashes.

The received events are compared with the writers' acknowledgements and with each member's final event log.
The watcher's connections are reset a hundred times, and the watched member is killed, paused and restarted.
"""

from __future__ import annotations

import asyncio
import json
import random

import pytest

from raftos.client import AsyncClient
from raftos.client.events import SILENCE_S, Event
from raftos.client.following import Bookmark
from raftos.dev.cluster import Member
from tests.cluster.data.cli_processes import interrupted, lines_of, running
from tests.cluster.harness.cutter import cutters
from tests.cluster.harness.daemons import Cluster
from tests.cluster.harness.writers import Writers
from tests.waiting import until, wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(180)]

SEEDS = range(1, 6)
CUTS = 100
FAULTS = 4
TIMEOUT_S = 60.0


class Watching:
    """A watcher of all events since revision 0, and the events that it has received."""

    def __init__(self, cluster: Cluster, client: AsyncClient, choice: random.Random) -> None:
        self._cluster = cluster
        self._choice = choice
        self.events: list[Event] = []
        self.stream = client.events(since=0)

    async def listen(self) -> None:
        """Collect events, with occasional pauses, until the stream is closed."""
        async for event in self.stream:
            self.events.append(event)
            if self._choice.random() < 0.01:
                await asyncio.sleep(self._choice.uniform(0, 0.1))

    async def reach(self, revision: int) -> None:
        await until(lambda: (self.stream.position or 0) >= revision, TIMEOUT_S)

    async def inject_fault(self, number: int) -> None:
        """Pause the watched member if `number` is odd; otherwise kill and restart it."""
        await until(lambda: self.stream.member is not None, TIMEOUT_S)
        victim = next(member for member in self._cluster.members if member.name == self.stream.member)
        if number % 2:
            self._cluster.pause(victim)
            await asyncio.sleep(SILENCE_S + 1)
            self._cluster.resume(victim)
        else:
            await asyncio.to_thread(self._cluster.kill, victim)
            await asyncio.sleep(self._choice.uniform(0, 1))
            await asyncio.to_thread(self._cluster.start, victim)


async def watch_under_faults(cluster: Cluster, seed: int) -> tuple[Writers, list[Event]]:
    """Run writers and a watcher under faults, and return the writers and the received events."""
    choice = random.Random(seed)
    async with (
        cutters(cluster.members, choice) as lines,
        cluster.async_client([line.endpoint for line in lines]) as client,
    ):
        watching = Watching(cluster, client, choice)
        listening = asyncio.create_task(watching.listen())
        with Writers(cluster, seed) as writers:
            for number in range(FAULTS):
                cuts = CUTS * (number + 1) // FAULTS
                await until(lambda: sum(line.cuts for line in lines) >= cuts, TIMEOUT_S)  # noqa: B023
                await watching.inject_fault(number)
        for line in lines:
            line.calm = True
        newest = (await asyncio.to_thread(read_all_events, cluster, cluster.members[0]))[-1].revision
        await watching.reach(newest)
        await watching.stream.aclose()
        await listening
        return writers, watching.events


def read_all_events(cluster: Cluster, member: Member) -> list[Event]:
    """Read all events up to the present from one member."""
    found: list[Event] = []
    with cluster.client(member) as client, client.events(since=0) as stream:
        while True:
            for item in stream.news():
                if isinstance(item, Bookmark):
                    return found
                # Skip interruptions: on a busy host the stream may reconnect, and then resumes.
                if isinstance(item, Event):
                    found.append(item)


@pytest.mark.parametrize("seed", SEEDS)
def test_watcher_receives_each_event_once_across_disconnects(cluster: Cluster, seed: int) -> None:
    writers, received = asyncio.run(watch_under_faults(cluster, seed))
    writers.check()
    for member in cluster.members:
        # The log may have later events, such as a member being marked alive again.
        assert received == read_all_events(cluster, member)[: len(received)]
    revisions = [event.revision for event in received]
    assert revisions == sorted(revisions)
    written = {
        (event.fields["key"], event.fields["version"], event.revision)
        for event in received
        if event.type == "kv.written"
    }
    own = {(key, each.version, each.revision) for key, each in writers.acknowledged.items()}
    counted = {
        (counter, version, revision)
        for counter, versions in writers.counted.items()
        for version, revision in versions.items()
    }
    assert own | counted <= written
    assert len(own | counted) > CUTS


# The command line.


def test_kv_watch_shows_each_change_with_its_value(shared: Cluster) -> None:
    """Ctrl-C ends the watch silently with exit code 130."""
    with running(shared, "kv", "watch", "w/", "--prefix", "--since", "0") as watching:
        first = json.loads(shared.cli("kv", "put", "w/a", "1", "-o", "json").stdout)["revision"]
        assert lines_of(watching, 1) == [f"PUT w/a version=1 revision={first} 1"]
        shared.cli("kv", "put", "other", "1")
        shared.cli("kv", "put", "w/a", "two words")
        shared.cli("kv", "del", "w/a")
        put, deleted = lines_of(watching, 2)
        assert put.startswith("PUT w/a version=2 ")
        assert deleted.startswith("DELETE w/a revision=")
        assert interrupted(watching) == (130, "", "")


def test_kv_watch_prints_one_json_object_per_change(shared: Cluster) -> None:
    """A value that was overwritten before the watcher read it is omitted."""
    with shared.client() as client:
        client.kv.put("j/a", "old")
        begin = client.kv.put("j/a", b"\xff").revision
        client.kv.put("j/a", "new", ttl_s=0.1)
    with running(shared, "kv", "watch", "j/a", "--since", str(begin - 2), "-o", "json") as watching:
        old, middle, new, expired = map(json.loads, lines_of(watching, 4))
    assert [(each["kind"], each["key"]) for each in (old, middle, new)] == [("put", "j/a")] * 3
    assert old.keys() == middle.keys() == {"kind", "key", "version", "revision", "time_ms"}
    assert new.get("value", "new") == "new"
    assert expired.keys() == {"kind", "key", "revision", "time_ms"}
    assert expired["kind"] == "expire"


def test_events_without_follow_prints_filtered_history(shared: Cluster) -> None:
    with shared.client() as client:
        revision = client.kv.put("e/a", "1").revision
        client.kv.put("e/b", "1")
    since = str(revision - 1)
    shown = shared.cli("events", "--since", since, "--prefix", "e/", "-o", "json")
    assert [json.loads(line)["key"] for line in shown.stdout.splitlines()] == ["e/a", "e/b"]
    table = shared.cli("events", "--since", since, "--topic", "kv.written", "--prefix", "e/a").stdout
    assert table.split()[0] == str(revision)
    assert table.split()[2:] == ["kv.written", "e/a", "version=1"]
    newest = shared.cli("events", "--since", "-1", "-o", "json").stdout.splitlines()
    assert [json.loads(line)["revision"] for line in newest] == [revision + 1]
    rejected = shared.cli("events", "--since", "999999")
    assert rejected.exit_code == 2
    assert rejected.stdout == ""
    assert "in the future" in rejected.stderr


def test_follow_exits_when_its_stdout_is_closed(shared: Cluster) -> None:
    """The command exits quietly even if it has nothing to print."""
    with running(shared, "events", "-f") as following:
        assert len(lines_of(following, 1)) == 1
        assert following.stdout
        following.stdout.close()
        following.stdout = None
        assert following.wait(10) == 0
        assert following.stderr
        assert following.stderr.read() == ""


def test_kv_watch_survives_the_crash_of_each_member(cluster: Cluster) -> None:
    with running(cluster, "kv", "watch", "k", "--since", "0", "-o", "json") as watching:
        for number, victim in enumerate(cluster.members, 1):
            cluster.kill(victim)
            wait_until("a write succeeds", lambda: cluster.cli("kv", "put", "k", "x").exit_code == 0)
            assert json.loads(lines_of(watching, 1)[0])["version"] == number
            cluster.start(victim)
        assert interrupted(watching) == (130, "", "")
