"""The variables that the leader adds to an attempt's environment.

They travel only to the assigned agent, and are stored neither in the state nor on the node.
"""

from __future__ import annotations

import sqlite3
from functools import partial

import msgspec

from raftos.errors import RaftosError
from raftos.member.member import Member
from raftos.scheduler.secrets import secret_variables
from raftos.state.domains.agents.domain import found
from raftos.state.domains.tasks import port_variable
from raftos.state.domains.tasks.queries import Work


def with_environment(member: Member, task: int, work: Work) -> Work | None:
    """None if its secrets became unavailable after it was assigned; `SecretGate` then reports why."""
    variables: dict[str, str] = {}
    if work.spec.secrets:
        try:
            variables = member.read_now(partial(secret_variables, member, work.spec.secrets, work.origin))
        except RaftosError:
            return None
    if work.spec.access is not None and work.origin is not None:
        variables["RAFTOS_TOKEN"] = member.credentials.task_token(task, work.token, work.origin.principal)
        variables["RAFTOS_ENDPOINTS"] = ",".join(member.roster.endpoints())
    if work.together > 1:
        variables |= member.read_now(lambda db: _head_variables(db, work))
    return msgspec.structs.replace(work, environment=variables) if variables else work


def _head_variables(db: sqlite3.Connection, work: Work) -> dict[str, str]:
    if work.head is None:
        return {}
    variables = {port_variable(name, "HEAD_PORT"): str(port) for name, port in work.head.ports.items()}
    agent = found(db, work.head.node)
    if agent is not None and isinstance(agent.address, str):
        variables["RAFTOS_TASK_HEAD_ADDRESS"] = agent.address
    return variables
