"""The verbs that work for every noun: `ls`, `show`, `create` and `rm`.

Where a released command has another name, the common verb is its alias. `create` never replaces an object,
even if that command would.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING, Any

import click

from raftos.errors import Conflict

if TYPE_CHECKING:
    from raftos.client import Client

ALIASES = {
    "kv": {"show": "get", "create": "put", "rm": "del"},
    "lock": {"ls": "show", "create": "acquire", "rm": "release"},
    "fs": {"show": "stat"},
    "secret": {"create": "set"},
    "chat": {"ls": "rooms"},
    "flow": {"create": "run"},
    "task": {"create": "submit"},
    "service": {"create": "run"},
    "session": {"create": "open", "rm": "close"},
    "trigger": {"create": "add"},
    "budget": {"create": "set"},
    "node": {"rm": "remove"},
    "context": {"create": "add"},
    "user": {"create": "put"},
    "token": {"rm": "revoke"},
    "policy": {"create": "set"},
    "contract": {"create": "deploy"},
}
"""Group -> common verb -> the command that it runs."""
SYNONYMS = {"list": "ls", "delete": "rm", "remove": "rm", "del": "rm"}

_NAMES: dict[str, Callable[[Client, str], Iterable[str]]] = {
    "secret": lambda client, name: (each.name for each in client.secrets.list(name)),
    "user": lambda client, _: (each.name for each in client.access.users()),
    "policy": lambda client, _: (each.name for each in client.access.policies().items),
    "budget": lambda client, _: (
        name
        for each in client.usage.budgets().items
        for name in (each.principal, each.principal.removeprefix("user:"))
    ),
}
"""Lists the existing names, for the groups whose command would replace an object."""


def aliases_of(group: str, commands: Collection[str]) -> dict[str, str]:
    """Return the command that each alias of a group runs."""
    verbs = {name: name for name in commands} | ALIASES.get(group, {})
    verbs |= {word: verbs[verb] for word, verb in SYNONYMS.items() if verb in verbs}
    return {word: verb for word, verb in verbs.items() if word not in commands and verb in commands}


def creating(group: str, command: click.Command) -> click.Command:
    """Return a copy of a command for the alias `create`, which raises Conflict if the object exists."""

    def create(**options: Any) -> Any:
        if options.get("expect_version") or (group == "trigger" and options["replace"]):
            raise click.UsageError(f"`create` never replaces; use `raftos {group} {command.name}`.")
        if group == "kv":
            options["expect_version"] = 0
        elif names := _NAMES.get(group):
            name = options.get("name") or options.get("user") or ""
            with click.get_current_context().obj.client() as client:
                if name in names(client, name):
                    raise Conflict(f"the {group} {name!r} exists; `raftos {group} {command.name}` changes it")
        assert command.callback is not None
        return command.callback(**options)

    guarded = copy.copy(command)
    guarded.callback = create
    return guarded
