"""Reads and writes the column `cause` of tasks and attempts, which exists from `CAUSES_SINCE`."""

from __future__ import annotations

import sqlite3

from raftos.levels import CAUSES_SINCE
from raftos.state.domain import Context
from raftos.state.domains.tasks.causes import Cause

_COPY = """
UPDATE task_attempts SET cause = (SELECT cause FROM tasks WHERE id = ?1) WHERE task = ?1 AND attempt = ?2
"""


def column(level: int) -> str:
    """Return the SQL expression for the cause at a feature level."""
    return "cause" if level >= CAUSES_SINCE else "NULL"


def set_on_task(db: sqlite3.Connection, task: int, cause: Cause | None, context: Context) -> None:
    if context.level >= CAUSES_SINCE:
        db.execute("UPDATE tasks SET cause = ? WHERE id = ?", (cause, task))


def set_on_attempt(
    db: sqlite3.Connection, task: int, attempt: int, cause: Cause | None, context: Context
) -> None:
    if context.level >= CAUSES_SINCE:
        db.execute(
            "UPDATE task_attempts SET cause = ? WHERE task = ? AND attempt = ?", (cause, task, attempt)
        )


def copy_to_attempt(db: sqlite3.Connection, task: int, attempt: int, context: Context) -> None:
    """Give a task's last attempt the cause with which the task has ended."""
    if context.level >= CAUSES_SINCE:
        db.execute(_COPY, (task, attempt))
