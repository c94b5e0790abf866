"""Compares a member's secret with the one that a restored state has recorded."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

from raftos.config import Config
from raftos.errors import InvalidInput, StartupError
from raftos.member.rotation.tracker import REFUSED_CLIENTS
from raftos.node.directory import read_secrets
from raftos.security.keys import secret_id
from raftos.state.domains.authority.domain import load


def check_restored_secret(state: Path, config: Config) -> str:
    """Return a warning about the clients that will be refused. Raises InvalidInput for a retired secret."""
    with closing(sqlite3.connect(state)) as db:
        record = load(db)
    try:
        secret_ids = tuple(map(secret_id, read_secrets(Path(config.secret_file))))
    except StartupError:  # The file is needed only at the start.
        secret_ids = ()
    if secret_ids and set(secret_ids) <= set(record.retired):
        raise InvalidInput(
            f"the cluster has retired the secret in {config.secret_file}; restore it with its latest secret, "
            "or with a new one"
        )
    if record.is_incoming_used and secret_ids == (record.current,):
        return (
            f"the backup is from round 2 of a rotation, and {config.secret_file} has only the old secret, so "
            "the start retires the new one; unless the rotation was undone, restore with the new secret"
        )
    if not config.tls or record.knows(secret_ids):
        return ""
    if record.current and secret_ids:
        warning = f"this member has another secret than the backup, so {REFUSED_CLIENTS}"
    else:
        warning = f"unless this member has the secret of the backup's time, {REFUSED_CLIENTS}"
    if len(secret_ids) > 1:
        warning += (
            f"; the backup does not tell which secret in {config.secret_file} is the old one, so keep only "
            "the latest there"
        )
    return warning
