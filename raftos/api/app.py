"""The API of one member: a table of routes, and the order in which a request is judged.

    gate (Host, Origin) -> credential, if the route needs one -> route (404) -> method (405) -> handler

Whatever goes wrong becomes the one error shape; every answer carries cluster time, from which clients
mint their request ids.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from typing import Protocol

import msgspec
import structlog

from raftos.api.auth import Gate, token_of
from raftos.api.cookies import Sessions
from raftos.api.fast_path import FastPath
from raftos.api.http.connection import Request
from raftos.api.http.responses import MethodNotAllowed, Response, error_answer, time_headers
from raftos.api.openapi import OpenApi
from raftos.api.routes import dashboard, domains, rpc, swagger
from raftos.api.routes.access import AuthorityRoute, KeysRoute
from raftos.api.routes.batch import BatchRoute
from raftos.api.routes.beacons import BeaconService
from raftos.api.routes.bytes import byte_routes
from raftos.api.routes.cluster import ClusterService
from raftos.api.routes.discovery import DiscoveryViews
from raftos.api.routes.domains import Handler
from raftos.api.routes.health import Readyz, livez
from raftos.api.routes.metrics import Metrics
from raftos.api.routes.snapshots import SnapshotService
from raftos.api.routes.watch import Streams
from raftos.errors import Denied, Fault, LimitReached, NotFound, RaftosError, Unauthorized
from raftos.files.manager import Files
from raftos.member.auth.access import AccessService
from raftos.member.handlers.compaction import CompactionService
from raftos.member.handlers.contracts import ContractService
from raftos.member.handlers.definitions import DefinitionService
from raftos.member.handlers.membership import MembershipService
from raftos.member.handlers.secrets import SecretService
from raftos.member.handlers.workload_signer import WorkloadSigner
from raftos.member.member import Member
from raftos.rpc.access import ENTER, ENTRANCES, LOGIN, LOGOUT
from raftos.rpc.agents import RETURN, SYNC
from raftos.rpc.base import Identity, Served
from raftos.rpc.history import HISTORY
from raftos.security.keys import pin_of
from raftos.security.throttle import AuthThrottle

KEYS = "/.well-known/jwks.json"
OPEN_ROUTES = frozenset(
    {
        "/livez",
        "/readyz",
        "/openapi.json",
        "/authority.pem",
        KEYS,
        *ENTRANCES,
        *swagger.FILES,
        *dashboard.FILES,
    }
)
"""Health checks carry no credential, the API's description tells none, and who logs in has none yet."""

NAMED = {"/metrics": "metrics", "/v1/batch": "batch"}
"""The names in `rpc/roles.py` of routes whose handlers do not ask for permission themselves."""
IDENTIFY_S = 1.0
"""How long a token that is not known here may take to be found out about."""

MEMBERS = b"raftos-members"
"""A request with this header is told the endpoints of all members: clients keep up with them."""

PROBES = frozenset({"/livez", "/readyz"})
"""Orchestrators ask for these by whatever address they know. No page learns anything from them."""

_log = structlog.get_logger(__name__)


def routes_of(
    member: Member,
    more: Iterable[Served],
    metrics: Metrics,
    streams: Streams,
    sessions: Sessions,
    authority: str,
    files: Files | None,
) -> dict[str, dict[str, Handler]]:
    """Path -> method -> handler. Where a path ends in `{...}`, anything may stand there."""
    served = (
        *AccessService(member, pin_of(authority)).served,
        *ClusterService(member).served,
        *MembershipService(member).served,
        *SnapshotService(member).served,
        *CompactionService(member).served,
        *ContractService(member).served,
        *BeaconService(member).served,
        *DefinitionService(member).served,
        *SecretService(member).served,
        *DiscoveryViews(member).served,
        *WorkloadSigner(member).served,
        *more,
        HISTORY.by(member.load_history.show),
        *(files.served if files else ()),
        SYNC.by(member.agent_relay.sync),
        RETURN.by(member.agent_caller.returned),
    )
    dressed = {LOGIN.name: sessions.begin, ENTER.name: sessions.begin, LOGOUT.name: sessions.end}
    routes: dict[str, dict[str, Handler]] = {
        "/livez": {"GET": livez},
        "/readyz": {"GET": Readyz(member, files)},
        "/metrics": {"GET": metrics},
        "/authority.pem": {"GET": AuthorityRoute(authority)},
        KEYS: {"GET": KeysRoute(member.credentials)},
        "/v1/batch": {"POST": BatchRoute(member)},
        "/v1/events": {"GET": streams},
        **rpc.routes(member, served, dressed),
        **domains.routes(member),
        **swagger.routes(),
        **dashboard.routes(member),
        **(byte_routes(member, files) if files else {}),
    }
    routes["/openapi.json"] = {"GET": OpenApi(routes, OPEN_ROUTES, member.version)}
    return routes


class Foreign(Protocol):
    """A protocol of others on the port of the API."""

    def takes(self, request: Request) -> bool:
        """Whether a request is one of its own."""

    async def answer(self, request: Request) -> Response:
        """Judge and answer one request, and never raise."""


class App:
    """Answers requests; `answer` never raises.

    `more` are verbs that others serve than the member; `authority` has the cluster's certificates, as PEM.
    Without `files` it serves no contents. What `foreign` takes goes there first.
    """

    def __init__(
        self,
        member: Member,
        gate: Gate,
        more: Iterable[Served] = (),
        *,
        authority: str = "",
        refusals: AuthThrottle | None = None,
        files: Files | None = None,
        foreign: Foreign | None = None,
    ) -> None:
        self._foreign = foreign
        self._member = member
        self._gate = gate
        self._sessions = Sessions(tls=gate.tls)
        self.streams = Streams(member)
        self.refusals = refusals or AuthThrottle()
        self._metrics = Metrics(member, self.streams, self.refusals, files.store if files else None)
        self.repeated = FastPath(member, self._refusal, self._metrics.observe)
        member.credentials.on_change(self.repeated.forget)
        self.routes: Mapping[str, Mapping[str, Handler]] = routes_of(
            member, more, self._metrics, self.streams, self._sessions, authority, files
        )
        self._open_ended = {path.partition("{")[0]: path for path in self.routes if path.endswith("}")}

    def _place(self, path: str) -> str:
        """The route that a path belongs to; the path itself if there is none."""
        if path not in self.routes:
            for beginning, route in self._open_ended.items():
                if path.startswith(beginning):
                    return route
        return path

    async def answer(self, request: Request) -> Response:
        started, changes = time.perf_counter(), self.repeated.changes
        if self._foreign is not None and self._foreign.takes(request):
            answer = await self._foreign.answer(request)
            self._metrics.observe("s3", answer.status, time.perf_counter() - started)
            return answer
        place = self._place(request.path)
        try:
            handler = await self._route(request, place)
            answer = await handler(request)
            if request.head:
                self.repeated.learn(request, changes)
            if MEMBERS in request.headers and request.who.role:
                answer.headers += f"Raftos-Members: {' '.join(self._member.roster.endpoints())}\r\n"
        except RaftosError as error:
            answer = self._noted(request, error) or self._refusal(error)
            if isinstance(error, MethodNotAllowed):
                answer.headers = f"Allow: {', '.join(self.routes[place])}\r\n"
        except Exception as error:  # noqa: BLE001 - a bug of ours must not take the connection with it
            _log.exception("a request ended in a bug", path=request.path)
            answer = error_answer(Fault(f"a bug in raftos: {type(error).__name__}; see the member's log"))
        answer.headers += time_headers(
            self._member.consensus.cluster_time_ms(), self._member.machine.ahead_ms
        )
        route = place if place in self.routes else "unknown"
        self._metrics.observe(route, answer.status, time.perf_counter() - started)
        return answer

    def close(self) -> None:
        """End the streams: they would last for ever."""
        self.streams.close()

    def _noted(self, request: Request, error: RaftosError) -> Response | None:
        """Note who was refused; an answer that says to wait, where wrong credentials come in numbers."""
        if isinstance(error, Denied):
            self.refusals.note("permission", request.remote, error.message)
        elif isinstance(error, Unauthorized):
            self.refusals.note("credential", request.remote, error.message)
            # Whoever shows nothing guesses nothing; a password comes in the body.
            is_signed = request.headers.get(b"authorization", b"").startswith(b"AWS4-")
            guesses = bool(token_of(request)) or is_signed or request.path in ENTRANCES
            if guesses and (wait_s := self.refusals.wait_s(request.remote)) > 0:
                answer = error_answer(
                    LimitReached(
                        f"too many failed authentication attempts from this address; wait {wait_s} s"
                    )
                )
                answer.headers = f"Retry-After: {wait_s}\r\n"
                return answer
        return None

    async def _route(self, request: Request, place: str) -> Handler:
        if request.path not in PROBES:
            self._gate.admit(request)
        methods = self.routes.get(place)
        # That a path does not exist is no secret either: the API's description says which do.
        if methods is not None and request.path not in OPEN_ROUTES:
            token = self._sessions.token_of(request)
            request.who = self._member.credentials.identify(token) or await self._member.identify(
                token, time.monotonic() + IDENTIFY_S
            )
            if request.who.role not in {"viewer", "user"}:  # These do nothing that the audit keeps.
                request.who = msgspec.structs.replace(request.who, address=request.remote)
            self._member.rate_limiter.admit(request.who)
            if request.path in NAMED:
                self._member.allow(request.who, NAMED[request.path])
        elif request.path in ENTRANCES:
            request.who = Identity("", address=request.remote)
        if methods is None:
            raise NotFound(f"there is no route {request.path}; see /docs")
        handler = methods.get(request.method)
        if handler is None:
            raise MethodNotAllowed(f"{request.path} accepts {' or '.join(methods)}, not {request.method}")
        return handler

    def _refusal(self, error: RaftosError) -> Response:
        answer = error_answer(error, leader=self._member.roster.leader_name() if error.retryable else None)
        if error.http_status == 401:
            answer.headers = 'WWW-Authenticate: Bearer realm="raftos"\r\n'
        return answer
