"""Runs and records logs of the built-in queues. `python queue_log.py CLASS` prints one for a new version.

A line has a record's time, its call, the call's result or error code, and a digest of the state after it.
The log of a later version continues that of its predecessor, after the upgrade.
"""

import hashlib
import inspect
import json
import random
import sys
from pathlib import Path
from unittest.mock import patch

import msgspec

import raftos
from raftos.client.replicated.base import running
from raftos.client.replicated.schema import schema_of
from raftos.errors import RaftosError

RECORDS = 400


def read_log(schema):
    path = Path(__file__).with_name("queue_logs") / f"version{schema.version}.jsonl"
    return [json.loads(line) for line in path.read_text().splitlines()]


def first_state(schema):
    if schema.previous is None:
        return schema.decode(schema.initial_state)
    old = first_state(schema.previous)
    for time_ms, call, *_ in read_log(schema.previous):
        apply(schema.previous, old, time_ms, call)
    return schema.migrate(old)


def apply(schema, state, time_ms, call):
    """Run a call, and return its line."""
    [decoded] = schema.decode_calls(msgspec.msgpack.encode([call]))
    with patch.object(running, "time_ms", time_ms):
        try:
            result = msgspec.to_builtins(schema.command_of[type(decoded)].run(state, decoded))
        except RaftosError as error:
            result = error.code
    return [time_ms, call, result, hashlib.sha256(schema.encode_checked(state)).hexdigest()[:8]]


def draw_call(rng, schema, state):
    name = rng.choice([*schema.commands, "put", "take", "release"])
    lease_ids = ["", *"abcd"] if name in {"claim", "withdraw"} else ["a", *state.leases, *state.leases]
    choices = {
        "item": [None, 0.1, "€", {"to": ["ada", 1]}],
        "priority": [0, 0, 0, 1, -1, 2**31, 2**31 + 1],
        "max_attempts": [0, 1, 1, 1, 2, 2, 3],
        "lease_s": [0, 0.5, 2.0009, 5, 30, 604_800, 604_801],
        "delay_s": [-1, 0, 0, 0, 0.5, 2.0009, 30],
        "key": [None, None, None, "", "a", "b", "c", "é"],
        "reason": [None, "refused", "x" * 499 + "€"],
        "lease_id": lease_ids,
        "item_id": [0, *state.failed_ids],
    }
    return [name, *(rng.choice(choices[each]) for each in inspect.signature(getattr(state, name)).parameters)]


def record(schema):
    rng = random.Random(0)
    state = first_state(schema)
    time_ms = read_log(schema.previous)[-1][0] if schema.previous else 0
    for number in range(1, RECORDS + 1):
        time_ms += 3_590_000 if number % 90 == 0 else rng.choice([0, 500])
        print(json.dumps(apply(schema, state, time_ms, draw_call(rng, schema, state))))


if __name__ == "__main__":
    record(schema_of(getattr(raftos, sys.argv[1])))
