"""The definition of an RPC method, and the identity of its caller.

A **verb** is one row of a service's table: the type of its request, whose fields are the body (POST) or the
URL's parameters (GET), and the type of its answer. The docstring of the request is the verb's description,
its first sentence the summary.

A **handler** is called with the request, who asks, and a deadline of `time.monotonic()`. It returns the
answer, or raises a RaftosError; those that callers have to expect stand in `raises`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Generic, Literal, NamedTuple, TypeVar

import msgspec

from raftos.errors import RaftosError
from raftos.state.domains.access import CLUSTER_PRINCIPAL, Role
from raftos.state.domains.access.grants import ADMIN_GRANTS, DEFAULT_GRANTS, Grants

JSON = "application/json"

Wanted = TypeVar("Wanted", bound=msgspec.Struct)
Given = TypeVar("Given")


class Identity(msgspec.Struct, frozen=True):
    """The user, program or member behind a request. `name` is for people to read."""

    name: str
    role: Role | None = None
    """What it may do (`rpc/roles.py`); None: nothing that needs a credential."""
    token: str = ""
    """The id of the token it showed; empty if the cluster keeps none of it."""
    expires_ms: int | None = None
    """The cluster time from which it may do nothing any more."""
    address: str = ""
    """Where it asks from, for the audit."""
    by_jwt: bool = False
    """Whether it showed a JWT. Others may have seen that, so nothing is made of it that lasts longer."""
    principal: str = ""
    """Who it acts for: `user:NAME`, `token:ID` or `cluster` (the holder of the cluster secret)."""
    attempt: tuple[int, int] | None = None
    """For a task credential: the id of the task and the fencing token of its attempt."""
    grants: Grants = DEFAULT_GRANTS
    """What the policies of its principal allow (`member/policy/rules.py`)."""

    @property
    def is_delegated(self) -> bool:
        """Whether it showed a JWT or a task credential, which act for a principal with fewer rights."""
        return self.by_jwt or self.attempt is not None

    @property
    def is_holder(self) -> bool:
        """Whether it knows the cluster's secret, as members do that ask each other."""
        return self.may_learn_secret and not self.token

    @property
    def may_learn_secret(self) -> bool:
        """Whether it may do what tells the cluster's secret, which is good for ever."""
        return self.role == "admin" and not self.is_delegated


NOBODY = Identity("")
"""Somebody without a credential: health checks, and readers of the API's description."""
HOLDER = Identity("admin", "admin", principal=CLUSTER_PRINCIPAL, grants=ADMIN_GRANTS)
"""Whoever knows the cluster's secret."""
MEMBER = Identity("member", "admin", grants=ADMIN_GRANTS)
"""A member of the cluster itself: its planners, and what it does on the way to what it was asked for."""


class Served(NamedTuple):
    """A verb and its handler, whose types `Verb.by` has compared."""

    verb: Verb[Any, Any]
    handler: Callable[[Any, Identity, float], Awaitable[Any]]


@dataclass(frozen=True, kw_only=True)
class Verb(Generic[Wanted, Given]):
    """One thing that a member can be asked for."""

    name: str
    """`cluster.promote`: the first word is the service's; without `path` it is `/v1/cluster/promote`."""
    request: type[Wanted]
    answer: type[Given]
    """A struct, sent as JSON; or bytes of another `media` type, which the handler sends piece by piece."""
    method: Literal["GET", "POST"] = "POST"
    """GET for what only reads."""
    path: str = ""
    media: str = JSON
    raises: tuple[type[RaftosError], ...] = ()
    """The errors to expect, besides a wrong request, a wrong credential and a bug."""
    is_open: bool = False
    """Whether it takes no credential."""
    is_long: bool = False
    """Whether its answers are compressed for whoever takes them so, as browsers do."""
    patience_s: float | None = None
    """How long a client waits for one member before it asks another; None: as for any other request."""

    @property
    def route(self) -> str:
        return self.path or "/v1/" + self.name.replace(".", "/")

    def by(self, handler: Callable[[Wanted, Identity, float], Awaitable[Given]]) -> Served:
        """Bind the verb to what serves it: `handler(request, who, deadline)`."""
        return Served(self, handler)
