"""An instance's seal: a digest of its state after one record, which clients compute and compare.

Only the marked record and the last one can be sealed. So a replica learns of a seal, or of its mark, before
it passes that record. The first seal of a record wins, and its writer has compared the previous seal.
"""

from __future__ import annotations

import sqlite3

from msgspec import UNSET

from raftos.state.command import Ok, Result
from raftos.state.domain import Context
from raftos.state.domains.replicated.rows import instance_of
from raftos.state.domains.replicated.types import AppendRecord, InstanceSealed, Seal, SealInstance


def apply_seal(db: sqlite3.Connection, command: SealInstance, context: Context) -> Result:
    name = command.name
    instance = instance_of(db, name, context.counts)
    stored = instance.seal or Seal()
    if command.epoch != instance.epoch or stored.number == instance.last:
        return Ok(instance)
    marked = _sealable(instance.marked, instance.snapshot)
    number = command.seal.number
    if command.previous == stored.number < number and number in {marked, instance.last}:
        _store(db, name, command.seal, marked=0)
        context.emit(InstanceSealed(name))
    elif not marked:  # Beside busy writers, the caller's record would never be the last one.
        _store(db, name, stored, marked=instance.last)
    return Ok(instance_of(db, name, context.counts))


def update_at_append(
    db: sqlite3.Connection, command: AppendRecord, *, epoch: int, number: int, snapshot: int
) -> tuple[Seal, int]:
    """Store the seal and the mark that the record `number` brings, and return those of the instance."""
    query = "SELECT sealed, seal, marked FROM replicated_instances WHERE name = ?"
    [(sealed, digest, stored_mark)] = db.execute(query, (command.name,))
    seal = Seal(sealed, digest)
    marked = _sealable(stored_mark, snapshot)
    if command.seal is not UNSET and marked and (command.epoch, command.seal.number) == (epoch, marked):
        seal = command.seal
        marked = 0
    if command.mark is True and not marked:
        marked = number
    if marked != stored_mark:
        _store(db, command.name, seal, marked=marked)
    return seal, marked


def remove(db: sqlite3.Connection, name: str) -> None:
    _store(db, name, Seal(), marked=0)


def _sealable(marked: int, snapshot: int) -> int:
    """Drop a mark from before the newest snapshot, because new replicas could never digest its record."""
    return marked if marked >= snapshot else 0


def _store(db: sqlite3.Connection, name: str, seal: Seal, *, marked: int) -> None:
    db.execute(
        "UPDATE replicated_instances SET sealed = ?, seal = ?, marked = ? WHERE name = ?",
        (seal.number, seal.digest, marked, name),
    )
