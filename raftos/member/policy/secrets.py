"""The rules for listing secrets, and for commands whose `spec` names secrets."""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from typing import Any

from raftos.errors import Conflict
from raftos.member.handlers.secret_cipher import SecretCipher
from raftos.rpc.base import Identity
from raftos.state.domains.secrets import List, Secrets
from raftos.state.domains.secrets.domain import list_secrets


def list_readable(db: sqlite3.Connection, who: Identity, query: List) -> Secrets:
    return list_secrets(db, query, who.grants.prefixes("read", "secret", query.prefix))


def check_spec(cipher: SecretCipher, db: sqlite3.Connection, who: Identity, command: Any) -> None:
    """Check that the caller may give a task the secrets that its spec names.

    Raises Denied, NotFound, InvalidInput.
    """
    with suppress(Conflict):  # The tasks will wait until the secrets are unlocked.
        cipher.for_task(db, command.spec, who.grants)
