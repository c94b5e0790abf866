"""Routes that publish the cluster's public keys; none needs a credential.

`/authority.pem` returns the CA certificate, for clients that have only its fingerprint.
`/v1/authority/links` leads from retired CAs to that one.
`/.well-known/jwks.json` returns the keys that verify the cluster's JWTs.
"""

from __future__ import annotations

from raftos.api.http.connection import Request
from raftos.api.http.responses import Response, json_response
from raftos.errors import NotFound, NotReady
from raftos.member.auth.credentials import Credentials
from raftos.member.rotation.tracker import RotationTracker
from raftos.security.links import Link, Links

PEM = "application/x-pem-file"


class AuthorityRoute:
    """Serves `/authority.pem`. It never lists a retired CA, because clients trust all that it lists."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials

    async def __call__(self, _request: Request) -> Response:
        if not self._credentials.authorities_pem:
            raise NotFound("this cluster has no certificate because TLS is disabled")
        return Response(200, self._credentials.authorities_pem.encode(), PEM)


class LinksRoute:
    def __init__(self, tracker: RotationTracker) -> None:
        self._tracker = tracker

    async def __call__(self, _request: Request) -> Response:
        if not self._tracker.has_state():
            raise NotReady("this member has not received the cluster's state yet")
        links = self._tracker.record.published_links
        return json_response(Links([Link(each.old_root, each.new_root, each.certificate) for each in links]))


class KeysRoute:
    """Serves the JWT public keys, which are derived on first use because few clusters need them."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials

    async def __call__(self, _request: Request) -> Response:
        return Response(200, self._credentials.signer.public)
