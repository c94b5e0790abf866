"""The variables and secret files that the leader adds to an attempt.

They travel only to the assigned agent, and are not stored in the state.
"""

from __future__ import annotations

import sqlite3
from functools import partial

import msgspec

from raftos.errors import RaftosError
from raftos.member.handlers.secret_cipher import TaskSecrets
from raftos.member.member import Member
from raftos.scheduler.secrets import read_secrets
from raftos.state.domains.agents.domain import find_agent
from raftos.state.domains.tasks import port_variable
from raftos.state.domains.tasks.instance import SECOND_TRANSFER_KEY, TRANSFER_KEY
from raftos.state.domains.tasks.queries import Work


def with_environment(member: Member, task: int, work: Work) -> Work | None:
    """Return the work with its secrets, credentials and group variables added.

    Return None if its secrets became unavailable after it was assigned; `SecretGate` then reports why.
    """
    spec = work.spec
    (variables, files) = TaskSecrets({}, {})
    if spec.secrets or spec.secret_files:
        try:
            variables, files = member.read_now(partial(read_secrets, member, spec, work.origin))
        except RaftosError:
            return None
    tokens = member.credentials.task_tokens(task, work.token, spec, work.origin)
    if tokens:
        variables["RAFTOS_ENDPOINTS"] = ",".join(member.roster.endpoints())
        variables |= tokens
    transfer = work.service.transfer if work.service else None
    if transfer and transfer.is_encrypted:
        transfer_keys = [key.hex() for key in member.credentials.transfer_keys(transfer.path)]
        variables.update(zip((TRANSFER_KEY, SECOND_TRANSFER_KEY), transfer_keys, strict=False))
    if work.together > 1:
        variables |= member.read_now(lambda db: _head_variables(db, work))
    if not variables and not files:
        return work
    return msgspec.structs.replace(work, environment=variables, files=files)


def _head_variables(db: sqlite3.Connection, work: Work) -> dict[str, str]:
    """Return the variables with the address and the ports of the group's first task."""
    if work.head is None:
        return {}
    variables = {port_variable(name, "HEAD_PORT"): str(port) for name, port in work.head.ports.items()}
    agent = find_agent(db, work.head.node)
    if agent is not None and isinstance(agent.address, str):
        variables["RAFTOS_TASK_HEAD_ADDRESS"] = agent.address
    return variables
