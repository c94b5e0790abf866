"""Routes that publish the cluster's public keys; neither needs a credential.

`/authority.pem` returns the CA certificate, for clients that have only its fingerprint.
`/.well-known/jwks.json` returns the keys that verify the cluster's JWTs.
"""

from __future__ import annotations

from raftos.api.http.connection import Request
from raftos.api.http.responses import Response
from raftos.errors import NotFound
from raftos.member.auth.credentials import Credentials

PEM = "application/x-pem-file"


class AuthorityRoute:
    """Serves `/authority.pem`. `authority` holds the CA certificates as PEM, and is empty without TLS."""

    def __init__(self, authority: str) -> None:
        self._authority = authority

    async def __call__(self, _request: Request) -> Response:
        if not self._authority:
            raise NotFound("this cluster has no certificate because TLS is disabled")
        return Response(200, self._authority.encode(), PEM)


class KeysRoute:
    """Serves the JWT public keys, which are derived on first use because few clusters need them."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials

    async def __call__(self, _request: Request) -> Response:
        return Response(200, self._credentials.signer.public)
