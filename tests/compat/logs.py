"""Logs with the state hash that a release reached after each entry.

Run as a script by the release's own Python, it records what that release's state tests apply, and keeps the
logs that reach a line of `raftos/state` or an error that no shorter log does. Seeded random commands follow.
"""

import lzma
import os
import random
import re
import sys
import tempfile
from contextlib import closing, suppress
from pathlib import Path

import msgspec
import pytest

from raftos.levels import LEVEL
from raftos.state.command import encode_entry, encode_request
from raftos.state.domains import kv, quota
from raftos.state.machine import DOMAINS, CannotApply, Machine

TESTS = (
    "tests/unit/state",
    "tests/unit/control",
    "tests/unit/scheduler",
    "tests/unit/results",
    "tests/unit/teams",
    "tests/unit/api/test_teams.py",
    "tests/unit/api/test_moved_past.py",
)
MAX_ENTRIES, MAX_BYTES = 400, 1_300_000


class Log(msgspec.Struct):
    name: str
    level: int
    """Enabled before the first entry."""
    entries: list[bytes]
    hashes: list[bytes] = []


def load(file):
    return msgspec.msgpack.decode(lzma.decompress(file.read_bytes()), type=list[Log])


def machine_at(folder, level):
    machine = Machine(folder)
    if level > 2:
        from raftos.state.migrations import migrate

        migrate(machine._db, level)
    # This also runs inside released versions.
    tallies = machine._writer.tallies if hasattr(machine, "_writer") else machine._tallies
    tallies.values["cluster.level"] = level
    tallies.save()
    tallies.commit()
    return machine


def _collect():
    logs, apply = [], Machine.apply

    def recording(machine, entries):
        if machine.applied_index == 0:
            name = os.environ.get("PYTEST_CURRENT_TEST", "").partition("[")[0].split()[0]
            machine.recorded = Log(name, machine.tallies["cluster.level"], [])
            logs.append(machine.recorded)
        results = apply(machine, entries)
        log = getattr(machine, "recorded", None)
        for index, payload in entries if log else ():
            fits = index == len(log.entries) + 1 <= MAX_ENTRIES
            if fits and len(payload) + sum(map(len, log.entries)) <= MAX_BYTES:
                log.entries.append(payload)
        return results

    Machine.apply = recording
    status = pytest.main(["-q", "-m", "not nightly", "--hypothesis-seed=1", *TESTS])
    Machine.apply = apply
    if status != pytest.ExitCode.OK:
        sys.exit(f"pytest exited {int(status)}, so the record would lack logs")
    return logs


def _replay(log, seen):
    """Fill in the hashes, and cut the log after the last entry that added something to `seen`."""

    def trace(frame, _event, _argument):
        if "raftos/state/" not in frame.f_code.co_filename:
            return None
        seen.add((frame.f_code.co_filename, frame.f_lineno))
        return trace

    useful = 0
    with tempfile.TemporaryDirectory() as folder, closing(machine_at(Path(folder), log.level)) as machine:
        sys.settrace(trace)
        with suppress(CannotApply):  # A command of a domain that the test made up.
            for index, payload in enumerate(log.entries, 1):
                before = len(seen)
                for result in machine.apply([(index, payload)])[0]:
                    message = msgspec.msgpack.decode(result).get("rejected", {}).get("message", "")
                    seen.add(re.sub(r"'[^']*'|\S*[\d/]\S*", "", message))
                log.hashes.append(machine.state_hash)
                useful = index if len(seen) > before else useful
        sys.settrace(None)
    del log.entries[useful:], log.hashes[useful:]


def _lock_commands(generator):
    """Random commands on keys around `lock/`, which each release treats differently."""
    for _ in range(600):
        key, other = generator.sample(["a", "lock", "lock/a", "lock/b", "lock0"], 2)
        number = generator.randrange(4)
        yield generator.choice(
            [
                kv.Put(key, b"v", ttl_ms=1),
                kv.Put(key, b"value", expect_version=number),
                kv.Delete(key, expect_version=number or None),
                kv.Touch(key, 5),
                kv.Txn((kv.TxnPut(key, b""), kv.TxnDelete(other)), (kv.Compare(other, number),)),
                kv.DeletePrefix(key[: 2 * number], limit=2),
                kv.Expire(tuple(kv.Seen(key, revision) for revision in range(1, 60))),
                quota.Set(generator.choice(["kv.keys", "kv.locks"]), number + 1),
            ]
        )


def _example(kind, generator):
    """A value of a msgspec type, from so few that commands meet each other's rows."""
    types = msgspec.inspect
    match kind:
        case types.Metadata():
            return _example(kind.type, generator)
        case types.UnionType():
            return _example(generator.choice(kind.types), generator)
        case types.StructType():
            fields = [each for each in kind.fields if each.required or generator.random() < 0.3]
            return kind.cls(**{each.name: _example(each.type, generator) for each in fields})
        case types.CollectionType():
            return [_example(kind.item_type, generator) for _ in range(generator.choice([0, 1, 1, 2]))]
        case types.TupleType():
            return [_example(each, generator) for each in kind.item_types]
        case types.LiteralType():
            return generator.choice(kind.values)
        case types.EnumType():
            return generator.choice(list(kind.cls))
    choices = {
        types.StrType: ["a", "a", "b", "/a", "/a/b", "1", ""],
        types.IntType: [0, 1, 1, 2, 2],
        types.FloatType: [1.0],
        types.BoolType: [False, True],
        types.BytesType: [b"", bytes(16), bytes(32)],
        types.DictType: [{}],
        types.NoneType: [None],
    }
    return generator.choice(choices[type(kind)])


def any_commands(generator):
    kinds = [msgspec.inspect.type_info(kind) for domain in DOMAINS for kind in domain.commands] * 30
    generator.shuffle(kinds)
    return (_example(kind, generator) for kind in kinds)


def _generated(commands, level):
    log = Log(commands.__name__, level, [])
    with tempfile.TemporaryDirectory() as folder, closing(machine_at(Path(folder), level)) as machine:
        for now_ms, command in enumerate(commands(random.Random(level)), 1_700_000_000_000):
            request_id = now_ms.to_bytes(6, "big") + bytes(10)
            log.entries.append(encode_entry(now_ms, [encode_request(request_id, command)]))
            machine.apply([(len(log.entries), log.entries[-1])])
            log.hashes.append(machine.state_hash)
    return log


def main(file):
    logs, seen = sorted(_collect(), key=lambda log: sum(map(len, log.entries))), set()
    for log in logs:
        _replay(log, seen)
    logs += [
        _generated(_lock_commands, LEVEL),
        _generated(any_commands, 0),
        _generated(any_commands, LEVEL),
    ]
    kept = [log for log in logs if log.entries]
    file.write_bytes(lzma.compress(msgspec.msgpack.encode(kept)))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
