"""The public side of the cluster's keys; neither route needs a credential.

`/authority.pem`: the certificate to know the cluster by, for clients that have no more than its pin.
`/.well-known/jwks.json`: the keys with which others check JWTs.
"""

from __future__ import annotations

from raftos.api.http.connection import Request
from raftos.api.http.responses import Response
from raftos.errors import NotFound
from raftos.member.auth.credentials import Credentials

PEM = "application/x-pem-file"


class AuthorityRoute:
    """`authority` has the certificates as PEM; without TLS there are none."""

    def __init__(self, authority: str) -> None:
        self._authority = authority

    async def __call__(self, _request: Request) -> Response:
        if not self._authority:
            raise NotFound("this cluster has no certificate because TLS is disabled")
        return Response(200, self._authority.encode(), PEM)


class KeysRoute:
    """Made when it is first asked for: few clusters use JWTs."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials

    async def __call__(self, _request: Request) -> Response:
        return Response(200, self._credentials.signer.public)
