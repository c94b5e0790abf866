"""Task ownership, checked before a command enters the log.

| command                         | allowed for                                                     |
|---------------------------------|-----------------------------------------------------------------|
| cancel                          | the owner, operators, admins                                    |
| retry, extend                   | the owner, admins; for a task that is not isolated, admins only |
| submit with a key that is taken | the owner, admins                                               |

The owner and the spec of a submission never change and ids are not reused, so a decision still holds when the
command is applied. An unknown id is refused here: it could belong to another user by then.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Mapping

from raftos.consensus.base import Consensus
from raftos.errors import Denied, NotFound, RaftosError
from raftos.member.proposer import Write
from raftos.rpc.base import Identity
from raftos.state.domains.agents import ISOLATED
from raftos.state.domains.tasks import Cancel, Extend, Retry, Submit, task_of
from raftos.state.domains.tasks.queries import owner_of_key, submission_of
from raftos.state.limits import MOST_COLUMN

TaskCommand = Submit | Extend | Cancel | Retry
Refusals = dict[int, RaftosError]
Read = Callable[[Callable[[sqlite3.Connection], Refusals]], Refusals]


def check_id_range(command: Cancel | Retry) -> None:
    """Raises NotFound for a well-formed id that SQLite cannot hold, which would be a fault in apply."""
    if task_of(command.id) > MOST_COLUMN:
        raise NotFound(f"there is no task {command.id}")


async def refusals(
    who: Identity, writes: Mapping[int, Write], consensus: Consensus, read: Read, deadline: float
) -> Refusals:
    """The errors of the refused writes, by position. All checks share one read barrier."""
    if who.may_learn_secret:
        return {}
    commands = {
        position: command
        for position, (_, command) in writes.items()
        if isinstance(command, TaskCommand) and _needs_check(who, command)
    }
    if not commands:
        return {}
    try:
        await consensus.read_barrier(deadline)
        return read(lambda db: _check_all(db, who, commands))
    except RaftosError as error:
        return dict.fromkeys(commands, error)


def _needs_check(who: Identity, command: TaskCommand) -> bool:
    """Whether the caller's role alone does not permit the command."""
    if isinstance(command, Submit):
        return command.key is not None and who.role != "admin"
    return not (isinstance(command, Cancel) and who.role in {"operator", "admin"})


def _check_all(db: sqlite3.Connection, who: Identity, commands: Mapping[int, TaskCommand]) -> Refusals:
    refused: Refusals = {}
    for position, command in commands.items():
        try:
            _check(db, who, command)
        except (Denied, NotFound) as error:
            refused[position] = error
    return refused


def _check(db: sqlite3.Connection, who: Identity, command: TaskCommand) -> None:
    if isinstance(command, Submit):
        assert command.key is not None
        if (owner := owner_of_key(db, command.key)) not in {None, who.name}:
            raise Denied(f"the key {command.key!r} belongs to a task of {owner!r}; choose another key")
        return
    submission = submission_of(db, command.id)
    action = type(command).__name__.lower()
    if submission.owner != who.name and who.role != "admin":
        allowed = "its owner, an operator" if isinstance(command, Cancel) else "its owner"
        raise Denied(
            f"task {command.id} belongs to {submission.owner!r}; only {allowed} or an admin can {action} it"
        )
    if not isinstance(command, Cancel) and submission.spec.where.get(ISOLATED) != "yes":
        raise Denied(f"task {command.id} is not isolated; use an admin's token (not a JWT) to {action} it")
