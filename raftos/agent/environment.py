"""The environment variables that raftos sets for a task."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from raftos.agent.attempts import Allocation
from raftos.rpc.agents import Assigned
from raftos.state.domains.tasks import CORE, port_variable

THREAD_VARIABLES = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")


def with_thread_defaults(assigned: Assigned, variables: Mapping[str, str]) -> dict[str, str]:
    """Size the thread pools of numerical libraries for the cores that a task names.

    A service always has `cpu`, and an image may set the variables itself, so both get no defaults. Nor does a
    task with its own `OMP_NUM_THREADS`, which the other variables would override.
    """
    cpu = assigned.spec.needs.get("cpu")
    if not cpu or assigned.service or assigned.spec.image or THREAD_VARIABLES[0] in variables:
        return dict(variables)
    return {**dict.fromkeys(THREAD_VARIABLES, str(math.ceil(cpu / CORE))), **variables}


def environment(
    assigned: Assigned,
    taken: Allocation,
    *,
    gpus: Sequence[str],
    node: str = "",
    address: str = "",
    endpoints: Sequence[str] = (),
) -> dict[str, str]:
    """Return the variables that describe a task to its program; docs/configuration.md lists them."""
    _, _, number = assigned.task.partition(".")
    own = {
        "RAFTOS_TASK_ID": assigned.task,
        "RAFTOS_TASK_ATTEMPT": str(assigned.attempt),
        "RAFTOS_TASK_TOKEN": str(assigned.token),
        "RAFTOS_TASK_INDEX": str(int(number or 1) - 1),
        "RAFTOS_TASK_COUNT": str(assigned.count),
    }
    if assigned.item is not None:
        own["RAFTOS_TASK_ITEM"] = assigned.item
    if assigned.head is not None:
        own["RAFTOS_TASK_HEAD"] = assigned.head
    if gpus:
        own["CUDA_VISIBLE_DEVICES"] = ",".join(gpus[index] for index in taken.gpus)
    if assigned.service is not None:
        own["RAFTOS_TASK_SERVICE"] = assigned.service.name
        own["RAFTOS_TASK_SERVICE_VERSION"] = str(assigned.service.version)
        if taken.ports:
            own["PORT"] = str(next(iter(taken.ports.values())))
    if node:
        own["RAFTOS_TASK_NODE"] = node
    if address:
        own["RAFTOS_TASK_ADDRESS"] = address
    own |= {port_variable(name): str(port) for name, port in taken.ports.items()}
    if assigned.rank is not None:
        own["RAFTOS_TASK_RANK"] = str(assigned.rank)
    if assigned.rank == 0:
        own["RAFTOS_TASK_HEAD_ADDRESS"] = address
        own |= {port_variable(name, "HEAD_PORT"): str(port) for name, port in taken.ports.items()}
    own |= assigned.environment
    if assigned.spec.access is not None or assigned.spec.has_launcher_token:
        # The agent's own endpoints come first: the advertised ones may be unreachable from this node.
        advertised = own.get("RAFTOS_ENDPOINTS", "").split(",")
        own["RAFTOS_ENDPOINTS"] = ",".join(filter(None, dict.fromkeys((*endpoints, *advertised))))
    return own
