"""Generates random logs with the commands of several domains."""

from __future__ import annotations

from random import Random

from raftos.state.command import Command, encode_entry, encode_request
from raftos.state.domains import chat, files, kv, members
from raftos.state.domains.files.tree import ID_BITS
from tests.unit.state.feeder import START_MS, request_id

NO_OP = b""


def some_command(random: Random) -> Command:
    key = f"k{random.randrange(12)}"
    kinds: list[Command] = [
        kv.Put(key, random.randbytes(random.randrange(40)), ttl_ms=random.choice([None, 500])),
        kv.Put(key, b"conditional", expect_version=random.randrange(3)),
        kv.Delete(key),
        kv.Delete(key, expect_revision=random.randrange(1, 60)),
        kv.Touch(key, 500, random.choice([None, random.randrange(1, 60)])),
        kv.DeletePrefix("k1", limit=2),
        kv.Txn(
            writes=(kv.TxnPut(key, b"t"), kv.TxnDelete("k0")),
            compare=(kv.Compare("k3", random.randrange(3)),),
        ),
        kv.Expire(keys=(kv.Seen(key, random.randrange(1, 60)),)),
        kv.Put("", b"refused"),
        members.Register(
            id=key, name=f"n{random.randrange(6)}", endpoint="", peer_address="", version="1", level=2
        ),
        members.Mark(key, state="down", expect_state="alive"),
    ]
    return random.choice(kinds + some_chat(random) + some_files(random))


def some_files(random: Random) -> list[Command]:
    upload, path, to = (
        random.choice([b"u" * 16, b"v" * 16]),
        f"/{random.choice('ab')}/x",
        f"/{random.choice('abc')}",
    )
    name = random.choice([b"1" * 32, b"2" * 32])
    return [
        *[files.Claim(upload, 0, random.choice([0, 2, 7]), (name,), 5)] * 2,
        *[files.Commit(upload, path, 5, "0" * 64)] * 2,
        *[files.ClaimMany(upload, 2, (b"1" * 32, name), (5, 5))] * 2,
        *[files.CommitMany(upload, (files.Bundled(path, 1, 5, "0" * 64), files.Bundled(to, 0, 5, "0" * 64)))]
        * 2,
        files.Copy(path, to),
        files.Move(to, path, replace=True),
        files.Remove(to, recursive=True),
        files.Restore(path),
        files.Set("/", keep_ms=random.choice([0, 500])),
        files.Expire((*(-revision << ID_BITS for revision in range(1, 61)), *range(30))),
    ]


def some_chat(random: Random) -> list[Command]:
    room, sequence, sender = random.choice("rst"), random.randrange(1, 9), random.choice("ab")
    return [
        chat.Create(room, keep_messages=random.choice([None, 2]), keep_ms=random.choice([None, 400_000])),
        *[chat.Post(room, sender, random.choice(["hello", "hello again", "bye"]))] * 3,
        chat.Post(room, sender, "no hello", reply_to=sequence),
        chat.Edit(room, sequence, "edited", sender),
        chat.Redact(room, sequence, sender),
        chat.Mark(room, sender, random.randrange(9)),
        chat.Trim(room, sequence),
    ]


def some_indexing(now_ms: int, number: int) -> bytes:
    """Return an entry that advances the full-text index, whatever its current position."""
    steps = [chat.Index(after, 2**40) for after in range(150)]
    requests = [(request_id(now_ms, 1_000 * number + at), step) for at, step in enumerate(steps)]
    return encode_entry(now_ms, [encode_request(*request) for request in requests])


def some_log(seed: int, entries: int = 60) -> list[bytes]:
    """Return a random log with new, retried, reused, early and late ids, no-ops, and jumps in time."""
    random = Random(seed)
    log: list[bytes] = []
    sent: list[tuple[bytes, Command]] = []
    now_ms = START_MS
    for _ in range(entries):
        now_ms += random.choice([-50, 0, 1, 40, 300_000])
        batch: list[tuple[bytes, Command]] = []
        for _ in range(random.choice([0, 1, 2, 9])):
            created_ms = now_ms + random.choice([0, 0, 0, 0, -700_000, 59_000, 61_000])
            request = (request_id(created_ms, len(sent)), some_command(random))
            if sent and random.random() < 0.2:
                request = random.choice(sent)
                if random.random() < 0.3:
                    request = (request[0], some_command(random))
            sent.append(request)
            batch.append(request)
        if random.random() < 0.1:
            log.append(some_indexing(now_ms, len(log) + 1))
        log.append(
            NO_OP if random.random() < 0.1 else encode_entry(now_ms, [encode_request(*r) for r in batch])
        )
    return log
