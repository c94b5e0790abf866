"""The tables of secrets and wrapped store keys, and `DOMAIN`."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence

from raftos.errors import NotFound
from raftos.levels import SECRET_ROTATION_SINCE, SECRETS_SINCE
from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context, Domain
from raftos.state.domains.secrets.types import (
    ANSWERS,
    CHANGES,
    COUNT,
    MAX_SECRETS,
    AddKey,
    DropKeys,
    DropOutputKey,
    KeysChanged,
    List,
    Reencrypt,
    Remove,
    Secret,
    SecretRemoved,
    Secrets,
    SecretWritten,
    Store,
    WrapKey,
    WrapOutputKey,
)
from raftos.state.limits import shown
from raftos.state.tally import ROW_BYTES, STATE_BYTES, Tally, enabled_level

_METADATA = "SELECT version, updated_ms, length(ciphertext) FROM secrets WHERE name = ?"
_WRITE = """
REPLACE INTO secrets (name, version, updated_ms, key_id, nonce, ciphertext) VALUES (?, ?, ?, ?, ?, ?)
"""
_ROTATED = Rejected("conflict", "the store key was rotated during this request; repeat it")


# Reads


def current_key(db: sqlite3.Connection) -> str | None:
    """Return the id of the newest store key, or None."""
    row = db.execute("SELECT id FROM secret_keys ORDER BY revision DESC LIMIT 1").fetchone()
    return row[0] if row else None


def wrapped_keys(db: sqlite3.Connection) -> dict[str, dict[str, bytes]]:
    """Return the current and the used store keys, by their id and the fingerprint of a cluster secret."""
    found: dict[str, dict[str, bytes]] = {}
    for key_id, fingerprint, wrapped in db.execute(
        "SELECT id, fingerprint, wrapped FROM secret_keys "
        "WHERE id = ? OR EXISTS (SELECT 1 FROM secrets WHERE key_id = id)",
        (current_key(db),),
    ):
        found.setdefault(key_id, {})[fingerprint] = wrapped
    return found


def wrapped_output_keys(db: sqlite3.Connection) -> dict[str, dict[str, bytes]]:
    """Return the former keys of task output, by their id and the fingerprint of the key that wraps them."""
    found: dict[str, dict[str, bytes]] = {}
    if enabled_level(db) >= SECRET_ROTATION_SINCE:
        for key_id, fingerprint, wrapped in db.execute("SELECT id, fingerprint, wrapped FROM output_keys"):
            found.setdefault(key_id, {})[fingerprint] = wrapped
    return found


def stored(db: sqlite3.Connection, name: str) -> Store:
    """Return a secret's ciphertext, with its key id and nonce. Raises NotFound."""
    row = db.execute("SELECT key_id, nonce, ciphertext FROM secrets WHERE name = ?", (name,)).fetchone()
    if row is None:
        raise NotFound(f"there is no secret {shown(name)}; create it with `raftos secret set`")
    return Store(name, *row)


def metadata(db: sqlite3.Connection, name: str) -> Secret:
    """Return a secret's version and the time of its last write; both are 0 if it does not exist."""
    version, updated_ms, _ = db.execute(_METADATA, (name,)).fetchone() or (0, 0, 0)
    return Secret(name, version, updated_ms)


def outdated(db: sqlite3.Connection, limit: int) -> list[Store]:
    """Return up to `limit` secrets that are encrypted under a former store key."""
    query = "SELECT name, key_id, nonce, ciphertext FROM secrets WHERE key_id < :id OR key_id > :id LIMIT :n"
    return [Store(*row) for row in db.execute(query, {"id": current_key(db), "n": limit})]


def list_secrets(db: sqlite3.Connection, query: List, prefixes: Sequence[str] | None = None) -> Secrets:
    """Return a page of the secrets' names and versions.

    `prefixes`, sorted and disjoint, replace that of the query.
    """
    items: list[Secret] = []
    for prefix in [query.prefix] if prefixes is None else prefixes:
        rows = db.execute(
            "SELECT name, version, updated_ms FROM secrets "
            "WHERE name >= :prefix AND name < :prefix || x'ff' AND name > :after ORDER BY name LIMIT :n",
            {"prefix": prefix, "after": query.after, "n": query.limit + 1 - len(items)},
        )
        items += [Secret(*row) for row in rows]
    return Secrets(items[: query.limit], len(items) > query.limit)


def _key_revision(db: sqlite3.Connection, key_id: str) -> int | None:
    """Return the revision at which a store key was added; None if there is no such key."""
    row = db.execute("SELECT revision FROM secret_keys WHERE id = ? LIMIT 1", (key_id,)).fetchone()
    return row[0] if row else None


# Apply


def apply_store(db: sqlite3.Connection, command: Store, context: Context) -> Result:
    name = command.name
    if _key_revision(db, command.key_id) is None:
        return _ROTATED
    version, _, old_bytes = db.execute(_METADATA, (name,)).fetchone() or (0, 0, 0)
    if isinstance(command.expect_version, int) and command.expect_version != version:
        return Rejected("conflict", f"the secret {name} was changed meanwhile, so nothing was saved")
    if not version:
        if context.counts[COUNT] >= context.most[COUNT]:
            return Rejected("limit_reached", f"the quota {COUNT} is reached; delete a secret or raise it")
        context.counts[COUNT] += 1
        context.counts[STATE_BYTES] += ROW_BYTES + len(name.encode())
    secret = Secret(name, version + 1, context.wall_of(context.time_ms))
    db.execute(
        _WRITE,
        (name, secret.version, secret.updated_ms, command.key_id, command.nonce, command.ciphertext),
    )
    context.counts[STATE_BYTES] += len(command.ciphertext) - old_bytes
    context.counts[CHANGES] += 1
    context.emit(SecretWritten(name))
    return Ok(secret)


def apply_remove(db: sqlite3.Connection, command: Remove, context: Context) -> Result:
    if (row := db.execute(_METADATA, (command.name,)).fetchone()) is None:
        return Rejected("not_found", f"there is no secret {shown(command.name)}; see `raftos secret ls`")
    version, updated_ms, size_bytes = row
    db.execute("DELETE FROM secrets WHERE name = ?", (command.name,))
    context.counts[COUNT] -= 1
    context.counts[STATE_BYTES] -= ROW_BYTES + len(command.name.encode()) + size_bytes
    context.counts[CHANGES] += 1
    context.emit(SecretRemoved(command.name))
    return Ok(Secret(command.name, version, updated_ms))


def apply_reencrypt(db: sqlite3.Connection, command: Reencrypt, _context: Context) -> Result:
    if command.key_id == current_key(db):
        db.execute(
            "UPDATE secrets SET key_id = ?, ciphertext = ? "
            "WHERE name = ? AND nonce = ? AND length(ciphertext) = ?",
            (command.key_id, command.ciphertext, command.name, command.nonce, len(command.ciphertext)),
        )
    return Ok(KeysChanged())


def apply_wrap_key(db: sqlite3.Connection, command: WrapKey, context: Context) -> Result:
    revision = _key_revision(db, command.key_id)
    return _ROTATED if revision is None else _insert_key(db, command, revision, context)


def apply_add_key(db: sqlite3.Connection, command: AddKey, context: Context) -> Result:
    if command.previous != current_key(db) or _key_revision(db, command.key_id) is not None:
        return _ROTATED
    return _insert_key(db, command, context.revision, context)


def _insert_key(db: sqlite3.Connection, command: WrapKey, revision: int, context: Context) -> Result:
    rows = [(command.key_id, *item, revision) for item in command.wrapped.items()]
    db.executemany(
        "INSERT OR IGNORE INTO secret_keys (id, fingerprint, wrapped, revision) VALUES (?, ?, ?, ?)", rows
    )
    context.counts[CHANGES] += 1
    return Ok(KeysChanged())


def apply_drop_keys(db: sqlite3.Connection, _command: DropKeys, _context: Context) -> Result:
    db.execute(
        "DELETE FROM secret_keys WHERE id != ? AND NOT EXISTS (SELECT 1 FROM secrets WHERE key_id = id)",
        (current_key(db),),
    )
    return Ok(KeysChanged())


def apply_wrap_output_key(db: sqlite3.Connection, command: WrapOutputKey, _context: Context) -> Result:
    rows = [(command.key_id, *item) for item in command.wrapped.items()]
    db.executemany("INSERT OR IGNORE INTO output_keys (id, fingerprint, wrapped) VALUES (?, ?, ?)", rows)
    return Ok(KeysChanged())


def apply_drop_output_key(db: sqlite3.Connection, command: DropOutputKey, _context: Context) -> Result:
    db.execute("DELETE FROM output_keys WHERE id = ?", (command.key_id,))
    return Ok(KeysChanged())


# Invariants


def kept_bytes(db: sqlite3.Connection) -> int:
    """Compute how much the secrets count towards `state.bytes`."""
    query = "SELECT total(? + length(CAST(name AS BLOB)) + length(ciphertext)) FROM secrets"
    return int(db.execute(query, (ROW_BYTES,)).fetchone()[0])


def check(db: sqlite3.Connection) -> Iterator[str]:
    """Yield a message for each secret whose store key is missing."""
    for (name,) in db.execute("SELECT name FROM secrets WHERE key_id NOT IN (SELECT id FROM secret_keys)"):
        yield f"the secret {shown(name)} has no store key"


DOMAIN = Domain(
    name="secrets",
    since=SECRETS_SINCE,
    commands={
        Remove: apply_remove,
        Store: apply_store,
        Reencrypt: apply_reencrypt,
        WrapKey: apply_wrap_key,
        AddKey: apply_add_key,
        DropKeys: apply_drop_keys,
        WrapOutputKey: apply_wrap_output_key,
        DropOutputKey: apply_drop_output_key,
    },
    queries={List: list_secrets},
    answers=ANSWERS,
    events=(SecretWritten, SecretRemoved),
    tallies={COUNT: Tally(MAX_SECRETS, SECRETS_SINCE), CHANGES: Tally(since=SECRETS_SINCE)},
    kept_bytes=kept_bytes,
    grows={Store: lambda _: True},
    check=check,
)
