"""The definition of an RPC method, and the identity of its caller.

A **`Verb`** describes one RPC method: its request type, whose fields are the body (POST) or the query
parameters (GET), and its response type. The request type's docstring is the method's description, and its
first sentence the summary.

A **handler** is called with the request, the caller's identity, and a `time.monotonic()` deadline. It returns
the response or raises a RaftosError; `raises` lists the errors that callers should expect.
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
    """The user, program or member that made a request. `name` is its display name."""

    name: str
    role: Role | None = None
    """The caller's role (`member/policy/table.py`); None if it is unauthenticated."""
    token: str = ""
    """The id of the caller's token; empty if the credential is not stored in the state."""
    expires_ms: int | None = None
    """The cluster time at which the credential expires; None if it never does."""
    address: str = ""
    """The caller's address, for the audit log."""
    by_jwt: bool = False
    """Whether the credential is a JWT.

    Third parties may have seen a JWT, so it may not create anything that outlives it, such as a service.
    """
    principal: str = ""
    """Whom the caller acts for: `user:NAME`, `token:ID`, or `cluster` if it has the cluster secret."""
    attempt: tuple[int, int] | None = None
    """For a task credential: the id of the task and the fencing token of its attempt."""
    grants: Grants = DEFAULT_GRANTS
    """The permissions from the principal's access policies (`member/policy/rules.py`)."""
    launcher_permissions: frozenset[str] = frozenset()
    """For a job launcher's token: the only requests that it may send."""
    secrets: frozenset[str] | None = None
    """The secrets that a JWT names, or that the task of a task credential does."""
    is_personal: bool = False
    """Whether the credential is, or was derived from, a personal token."""
    is_limited: bool = False
    """Whether that personal token has a lower role than its user."""
    connection: int | None = None
    """Identifies a connection that carries concurrent requests, which share one turn in queues."""
    old_secret: str = ""
    """The id of the cluster secret that the credential ends with, if that is the member's second."""
    is_launcher_token: bool = False
    """Whether a task credential is the launcher's own. The program's can have `launcher_permissions` too."""
    invitation: str = ""
    """The id of a join token that is derived from the cluster secret."""
    stored_inputs: tuple[str, Grants] | None = None
    """For a launcher: the Merkle root of its job's stored inputs, and the owner's current grants."""

    @property
    def is_delegated(self) -> bool:
        """Whether the credential is a JWT or a task credential, which has fewer rights than its principal."""
        return self.by_jwt or self.attempt is not None

    @property
    def is_holder(self) -> bool:
        """Whether the caller holds the cluster secret, as a member does when it calls another."""
        return self.may_learn_secret and not self.token

    @property
    def may_learn_secret(self) -> bool:
        """Whether the caller may perform operations that could reveal the cluster secret, which never
        expires.
        """
        return self.role == "admin" and not self.is_delegated


UNAUTHENTICATED = Identity("")
"""The identity of an unauthenticated client, such as a health check."""
HOLDER = Identity("admin", "admin", principal=CLUSTER_PRINCIPAL, grants=ADMIN_GRANTS)
"""The identity of a client that holds the cluster secret."""
MEMBER = Identity("member", "admin", grants=ADMIN_GRANTS)
"""The identity of a member's own commands: background work, and the internal steps of a request."""


class Served(NamedTuple):
    """An RPC method and its handler, whose types `Verb.by` has checked."""

    verb: Verb[Any, Any]
    handler: Callable[[Any, Identity, float], Awaitable[Any]]


@dataclass(frozen=True, kw_only=True)
class Verb(Generic[Wanted, Given]):
    """An RPC method: its name, request and response types, and HTTP mapping."""

    name: str
    """A name such as `cluster.promote`. Unless `path` is set, it gives the route: `/v1/cluster/promote`."""
    request: type[Wanted]
    answer: type[Given]
    """The response type: a struct, sent as JSON, or `bytes` of type `media`, which the handler streams."""
    method: Literal["GET", "POST"] = "POST"
    """The HTTP method; GET for read-only RPCs."""
    path: str = ""
    media: str = JSON
    raises: tuple[type[RaftosError], ...] = ()
    """The errors that callers should expect, besides invalid input, authentication errors and faults."""
    is_open: bool = False
    """Whether the RPC can be called without a credential."""
    is_long: bool = False
    """Whether responses are large, and are gzipped for clients that accept it."""
    attempt_timeout_s: float | None = None
    """How long a client waits for one member before it tries another; None uses the client's default."""
    default_timeout_ms: int = 0
    """The member's timeout for a request without one, if that is longer than `request_timeout_ms`."""
    slow_after_s: float | None = None
    """After this time without a response, later requests avoid the member, but this one keeps waiting."""
    is_read: bool = False
    """It changes nothing, although it is a POST."""

    @property
    def route(self) -> str:
        return self.path or "/v1/" + self.name.replace(".", "/")

    def by(self, handler: Callable[[Wanted, Identity, float], Awaitable[Given]]) -> Served:
        """Bind this RPC method to its handler, `handler(request, who, deadline)`."""
        return Served(self, handler)
