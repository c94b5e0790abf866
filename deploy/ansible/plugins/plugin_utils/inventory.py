"""Evaluates each host's variables as the play sees them: with its `vars`, and with any gathered facts."""

import json
from dataclasses import dataclass
from typing import Any

from ansible.errors import AnsibleUndefinedVariable

from ..module_utils.model import Failure, Json
from . import workspace
from .variables import NAMES, PER_HOST


@dataclass(frozen=True)
class HostVariables:
    names: list[str]
    """The names of all its variables."""
    values: Json
    """Those of this collection as plain values, with templates and vaults resolved."""
    undefined: dict[str, str]
    """The error for each variable that may need facts, and is missing from `values`."""


def read_hosts(task: Any, templar: Any, hosts: list[str]) -> dict[str, HostVariables]:
    """`task` and `templar` are those of an action plugin. Raises Failure."""
    manager = task.get_variable_manager()
    for host in hosts:
        if facts := workspace.load(f"ansible facts {host}"):
            manager.set_host_facts(host, facts)
    inventory = manager._inventory  # noqa: SLF001 - Ansible has no public access
    found = {}
    for host in hosts:
        variables = manager.get_vars(play=task.get_play(), host=inventory.get_host(host))
        found[host] = _evaluate(host, variables, templar.copy_with_new_env(available_variables=variables))
    return found


def _evaluate(host: str, variables: Json, templar: Any) -> HostVariables:
    values = {}
    undefined = {}
    for name in (*NAMES, "inventory_file"):
        if name not in variables:
            continue
        try:
            values[name] = json.loads(json.dumps(templar.template(variables[name]), default=str))
        except AnsibleUndefinedVariable as error:
            undefined[name] = f"{name} cannot be evaluated for {host}: {error.message}"
            if name not in PER_HOST:
                raise Failure(undefined[name]) from error
    return HostVariables(list(variables), values, undefined)
