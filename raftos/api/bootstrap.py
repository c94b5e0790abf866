"""The HTTP API during bootstrap: reports that the member is live, and why it is not ready.

| route            | response                                            | needs the credential |
|------------------|-----------------------------------------------------|----------------------|
| `/livez`         | alive, since a restart would not help               |                      |
| `/readyz`        | 503, with the reason                                |                      |
| `/authority.pem` | the CA certificate, so that clients can verify it   |                      |
| `/v1/seed`       | this member's details, for bootstrapping peers      | yes                  |
| all others       | 503, with the reason: another member may serve them |                      |
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from raftos.api.auth import token_of
from raftos.api.http.connection import Request
from raftos.api.http.responses import QUORUM_LOST, Response, error_response, json_response
from raftos.api.routes.access import AuthorityRoute
from raftos.api.routes.health import livez
from raftos.errors import NotReady, RaftosError, Unauthorized
from raftos.member.auth.credentials import Credentials
from raftos.rpc.cluster import SEED, Seed
from raftos.security.throttle import AuthThrottle


class BootstrapApp:
    """Serves the API until the member has a cluster.

    `seed()` returns the member's current details, and `reason()` explains what it is waiting for.
    """

    repeated = bodies = None

    def __init__(
        self, seed: Callable[[], Seed], reason: Callable[[], str], secrets: Sequence[bytes], authority: str
    ) -> None:
        self.refusals = AuthThrottle()
        self._seed = seed
        self._reason = reason
        self._credentials = Credentials(secrets)
        self._credentials.authorities_pem = authority
        self._authority = AuthorityRoute(self._credentials)

    async def answer(self, request: Request) -> Response:
        try:
            return await self._answer(request)
        except RaftosError as error:
            return error_response(error)

    async def _answer(self, request: Request) -> Response:
        """Serve one of the few routes that work without a cluster. Raises NotReady for all others."""
        if request.path == "/livez":
            response = await livez(request)
            response.headers += QUORUM_LOST
            return response
        if request.path == "/authority.pem":
            return await self._authority(request)
        if request.path == SEED.route:
            who = self._credentials.identify(token_of(request))
            if who is None or not who.is_holder:
                self.refusals.note(
                    "credential", request.remote, "the credential is not derived from the cluster's secret"
                )
                raise Unauthorized("this request requires the credential derived from the cluster's secret")
            return json_response(self._seed())
        raise NotReady(self._reason())

    def is_cut_off(self) -> bool:
        return True

    def close(self) -> None:
        """Do nothing: the bootstrap API has no streamed responses to end."""
