"""The schema changes of feature level 14."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable

ACTIONS: tuple[str | Callable[[sqlite3.Connection], None], ...] = (
    "ALTER TABLE submissions ADD COLUMN is_partial INTEGER NOT NULL DEFAULT 0",
)
