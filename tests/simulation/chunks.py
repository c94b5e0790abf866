"""`python -m tests.simulation.chunks`: a random search for lost chunks, with crashes between any two steps.

The replicated state is the real `files` domain. Everything else is a model whose steps interleave at random:
uploads that share chunks, garbage collection, repair, changes of holders, crashes that lose memory and
unsynced writes, and members that leave once no replica is missing. No disk fails permanently, so each chunk
of a committed file must be on two members at all times.

| without    | the rule that is disabled                                                         |
|------------|-----------------------------------------------------------------------------------|
| `claim`    | an upload claims its chunks before sending them, not at the commit                |
| `note`     | writes of a chunk wait while it is marked as leaving                              |
| `no`       | a member reports a chunk that is marked as leaving as absent                      |
| `linear`   | garbage collection reads the state linearizably before it deletes                 |
| `confirm`  | a former holder deletes only chunks that every current holder confirms            |
| `sync`     | a member reports a chunk only once it is synced                                   |
| `again`    | an upload checks its replicas again before the commit if the holders have changed |

    python -m tests.simulation.chunks --seeds 200
    python -m tests.simulation.chunks --seeds 200 --without claim
    python -m tests.simulation.chunks --seed 17 --trace
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Generator
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Any

import msgspec

from raftos.state.command import Command, Ok, decode_result, encode_entry, encode_request
from raftos.state.domains import files
from raftos.state.domains.files.domain import DOMAIN
from raftos.state.machine import Machine
from tests.unit.enabling import enabled

RULES = ("claim", "note", "no", "linear", "confirm", "sync", "again")
MEMBERS = 5
STEPS = 600
MAX_JOBS = 8
CRASHES = 0.01
WEIGHTS = {
    "upload": 3, "remove": 2, "expire": 2, "replace": 1, "leave": 3,
    "look": 4, "sweep": 4, "fetch": 2, "sync": 1,
}  # fmt: skip
"""The relative frequency of each kind of operation."""
GROUPS = (2, 6)
"""Two placement groups, with replication factors 3 and 4."""
START_MS = 1_700_000_000_000
HOUR_MS = 3_600_000
MIN_REPLICAS = 2
"""The minimum number of replicas of a committed chunk: a majority of three."""

Job = Generator[None, None, None]


class View(msgspec.Struct):
    """The replicated state as one member sees it, possibly stale."""

    needed: dict[bytes, tuple[int, bool]] = {}
    """For each needed chunk's hash: its group, and whether it counts as stored."""
    holders: dict[int, tuple[str, ...]] = {}
    committed: set[bytes] = set()
    """The chunks of the existing files."""


class Member:
    """A model of a member: its disk, and the in-memory state that a crash clears."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.synced: set[bytes] = set()
        self.written: set[bytes] = set()
        """Chunks written but not yet synced."""
        self.leaving: set[bytes] = set()
        self.view = View()
        self.jobs: list[Job] = []
        self.starts = 0

    def crash(self) -> None:
        self.written.clear()
        self.leaving.clear()
        self.jobs.clear()
        self.starts += 1


class World:
    def __init__(self, seed: int, folder: Path, without: str | None = None, *, trace: bool = False) -> None:
        self.random = Random(seed)
        self.without = without
        self.trace = trace
        self.machine = enabled(Machine(folder, domains=[DOMAIN]))
        self.reader = self.machine.reader()
        self.now_ms = START_MS
        self.requests = 0
        self.known: View | None = None
        self.members = [Member(f"m{number}") for number in range(MEMBERS)]
        self.uploads: list[Job] = []
        self.paths = 0
        self.hashes = [sha256(bytes([letter])).digest() for letter in b"abc"]
        # Each seed varies the weights, so that some favour uploads and others changes of holders.
        self.often = {kind: weight * self.random.choice([0.4, 1, 2.5]) for kind, weight in WEIGHTS.items()}
        self.do(files.Set("/", keep_ms=0))
        for group in GROUPS:
            self.place(group, [member.name for member in self.members[: files.copies_of(group)]])

    # The replicated state

    def do(self, command: Command) -> dict[str, Any] | None:
        """Apply a command; return its result, or None if it is rejected."""
        self.requests += 1
        self.known = None
        request_id = self.now_ms.to_bytes(6, "big") + b"\x70\x00\x80\x00" + self.requests.to_bytes(6, "big")
        entry = encode_entry(self.now_ms, [encode_request(request_id, command)])
        [[result]] = self.machine.apply([(self.machine.applied_index + 1, entry)])
        answer = decode_result(result)
        self.say(f"{type(command).__name__}: {type(answer).__name__}")
        return answer.value if isinstance(answer, Ok) else None

    def place(self, group: int, holders: list[str]) -> None:
        known = {each.group: each for each in self.reader.query(files.Groups()).items}
        before = known.get(group)
        former = tuple(set(before.holders) - set(holders)) if before else ()
        self.do(
            files.Place((files.Placing(group, before.revision if before else 0, tuple(holders), former),))
        )

    def now(self) -> View:
        """The current replicated state, as a linearizable read returns it."""
        if self.known is None:
            self.known = self.read()
        return self.known

    def read(self) -> View:
        needed = self.reader.query(files.Needed(b"".join(self.hashes)))
        groups = self.reader.query(files.Groups())
        return View(
            {each.hash: (each.group, each.stored) for each in needed.items},
            {each.group: each.holders for each in groups.items},
            {name for entry in self.reader.query(files.List()).items for name in self.chunks_of(entry.name)},
        )

    def chunks_of(self, name: str) -> list[bytes]:
        opened = self.reader.query(files.Open(f"/{name}"))
        hashes: list[bytes] = self.reader.query(files.Segment(opened.content)).hashes
        return hashes

    def member(self, name: str) -> Member:
        return next(each for each in self.members if each.name == name)

    # Concurrent operations; each `yield` lets others run

    def upload(self) -> Job:
        """Claim a chunk, store it on a majority and commit; sometimes abort before the commit."""
        upload = self.random.randbytes(16)
        name, group = self.random.choice(self.hashes), self.random.choice(GROUPS)
        claim: Command = files.Claim(upload, 0, group, (name,), files.CHUNK_BYTES)
        in_bundle = upload[0] % 2 == 1
        if in_bundle:  # Also claim a second chunk, which no file will use.
            both = (name, self.hashes[upload[1] % len(self.hashes)])
            claim = files.ClaimMany(upload, group, both, (files.CHUNK_BYTES,) * 2)
        if self.without == "claim":
            known = self.now().needed.get(name)
            group = known[0] if known else group
        else:
            result = self.do(claim)
            group = result["groups"][0] if result else group
        yield
        holders: tuple[str, ...] = ()
        while holders != self.now().holders[group]:
            holders = self.now().holders[group]
            yield from self.store_on_majority(name, group)
            for _ in range(self.random.choice([0, 0, 100])):
                yield  # The rest of the file is being uploaded.
            if self.without == "again":
                break
        if self.random.random() < 0.2:
            return
        if self.without == "claim":
            self.do(claim)
        self.paths += 1
        path = f"/{self.paths % 4}"
        if in_bundle:
            self.do(files.CommitMany(upload, (files.Bundled(path, 0, files.CHUNK_BYTES, name.hex()),)))
        else:
            self.do(files.Commit(upload, path, files.CHUNK_BYTES, name.hex()))

    def store_on_majority(self, name: bytes, group: int) -> Job:
        holders = self.now().holders[group]
        quorum = len(holders) // 2 + 1
        while True:
            having = 0
            for holder in self.random.sample(holders, len(holders)):
                member = self.member(holder)
                yield
                if self.says_has(member, name):
                    having += 1
                else:
                    starts = member.starts
                    yield from self.keep(member, name)
                    having += member.starts == starts
                if having >= quorum:
                    return

    def says_has(self, member: Member, name: bytes) -> bool:
        has = name in member.synced or (self.without == "sync" and name in member.written)
        return has and (name not in member.leaving or self.without == "no")

    def keep(self, member: Member, name: bytes) -> Job:
        """Write a chunk and sync it. A crash in between loses it."""
        starts = member.starts
        while name in member.leaving and self.without != "note":
            yield
        member.written.add(name)
        if self.without == "sync":
            return
        yield
        if member.starts == starts:
            member.written.discard(name)
            member.synced.add(name)
            yield

    def sync(self, member: Member) -> Job:
        """Flush a member's unsynced writes, as the kernel eventually does."""
        yield
        member.synced |= member.written
        member.written.clear()

    def look(self, member: Member) -> Job:
        """Bring a member's local state up to date."""
        member.view = self.now()
        yield

    def fetch(self, member: Member) -> Job:
        """Repair one replica that a holder is missing, from any member that has it."""
        for name, (group, stored) in sorted(member.view.needed.items()):
            if stored and member.name in member.view.holders.get(group, ()) and name not in member.synced:
                yield
                if any(name in other.synced for other in self.members):
                    yield from self.keep(member, name)
                return
        yield

    def sweep(self, member: Member) -> Job:
        """Collect garbage: delete unneeded chunks, and moved chunks that every current holder has."""
        view = member.view
        candidates = {
            name
            for name in member.synced - member.leaving
            if name not in view.needed or member.name not in view.holders.get(view.needed[name][0], ())
        }
        if not candidates:
            return
        member.leaving |= candidates
        yield
        if self.without != "linear":
            view = self.now()
        for name in sorted(candidates):
            yield
            gone = name not in view.needed
            if not gone and member.name not in (holders := view.holders[view.needed[name][0]]):
                gone = True
                for holder in holders if self.without != "confirm" else ():
                    yield
                    gone = gone and self.says_has(self.member(holder), name)
            for _ in range(self.random.randrange(15)):
                yield  # Disk latency.
            if gone:
                member.synced.discard(name)
        member.leaving -= candidates

    def remove(self) -> None:
        self.do(files.Remove(f"/{self.random.randrange(4)}"))

    def expire(self) -> None:
        """Advance time, and apply the expiry commands that are due."""
        self.now_ms += self.random.choice([1, HOUR_MS])
        for _ in range(3):
            for command in self.reader.due(self.now_ms)[:1]:
                self.do(command)

    def replace(self) -> None:
        """Replace one holder of a group with another member."""
        group = self.random.choice(GROUPS)
        holders = list(self.now().holders[group])
        others = [member.name for member in self.members if member.name not in holders]
        holders[self.random.randrange(len(holders))] = self.random.choice(others)
        self.place(group, holders)

    def leave(self) -> None:
        """If no replica is missing, replace each member that holds no group with an empty one."""
        view = self.now()
        holding = {name for holders in view.holders.values() for name in holders}
        if all(
            name in self.member(holder).synced
            for name, (group, stored) in view.needed.items()
            for holder in view.holders[group]
            if stored
        ):
            for member in self.members:
                if member.name not in holding:
                    member.crash()
                    member.synced.clear()

    # The scheduler of the simulation

    def step(self) -> None:
        """Maybe crash a member and start an operation, then advance one operation by a step."""
        if self.random.random() < CRASHES:
            member = self.random.choice(self.members)
            self.say(f"{member.name} crashes")
            member.crash()
        jobs = [self.uploads, *(each.jobs for each in self.members)]
        if sum(map(len, jobs)) < MAX_JOBS:
            self.begin()
        busy = [each for each in jobs if each]
        if busy:
            chosen = self.random.choices(busy, [len(each) for each in busy])[0]
            job = self.random.choice(chosen)
            if next(job, self) is self and job in chosen:
                chosen.remove(job)

    def begin(self) -> None:
        member = self.random.choice(self.members)
        kind = self.random.choices(list(self.often), list(self.often.values()))[0]
        match kind:
            case "upload":
                self.uploads.append(self.upload())
            case "look" | "sweep" | "fetch" | "sync":
                member.jobs.append(getattr(self, kind)(member))
            case _:
                getattr(self, kind)()

    def lost(self) -> str | None:
        """A violation message if a committed chunk has too few replicas; otherwise None."""
        for name in sorted(self.now().committed):
            copies = [member.name for member in self.members if name in member.synced | member.written]
            if len(copies) < MIN_REPLICAS:
                return f"a chunk of a committed file is on {copies or 'no member'}"
        return None

    def run(self) -> str | None:
        """Run the simulation, and return the first violation or None."""
        for number in range(STEPS):
            self.step()
            if wrong := self.lost():
                return f"step {number}: {wrong}"
        return self.settle()

    def settle(self) -> str | None:
        """Stop the faults, and check that each member converges to exactly the chunks it should hold."""
        self.uploads.clear()
        self.now_ms += 2 * files.UPLOAD_MS
        for _ in range(20):
            self.now_ms += HOUR_MS
            for command in self.reader.due(self.now_ms):
                self.do(command)
            for member in self.members:
                member.jobs.clear()
                member.leaving.clear()
                for work in (self.sync, self.look, *[self.fetch] * len(self.hashes), self.sweep):
                    for _ in work(member):
                        pass
        view = self.now()
        for member in self.members:
            wanted = {name for name, (group, _) in view.needed.items() if member.name in view.holders[group]}
            if member.synced != wanted:
                return (
                    f"in the end {member.name} has {len(member.synced)} chunks, and is to have {len(wanted)}"
                )
        return None

    def say(self, line: str) -> None:
        if self.trace:
            print(line)

    def close(self) -> None:
        self.machine.check()
        self.reader.close()
        self.machine.close()


def run(seed: int, without: str | None = None, *, trace: bool = False) -> str | None:
    """Run one seed, and return its violation or None."""
    with tempfile.TemporaryDirectory(dir="/dev/shm" if Path("/dev/shm").is_dir() else None) as folder:  # noqa: S108
        world = World(seed, Path(folder) / "state", without, trace=trace)
        try:
            return world.run()
        finally:
            world.close()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.chunks")
    parser.add_argument("--seeds", type=int, default=100, help="how many seeds to run")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument("--without", choices=RULES, help="leave one rule out")
    parser.add_argument("--trace", action="store_true", help="print every command")
    arguments = parser.parse_args()
    seeds = (
        [arguments.seed]
        if arguments.seed is not None
        else range(arguments.start, arguments.start + arguments.seeds)
    )
    began, violations = time.monotonic(), 0
    for seed in seeds:
        if wrong := run(seed, arguments.without, trace=arguments.trace):
            violations += 1
            print(f"seed {seed}: {wrong}", flush=True)
    print(f"{len(seeds)} seeds in {time.monotonic() - began:.0f} s: {violations} violations")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
