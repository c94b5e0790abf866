"""JSON Web Tokens (RFC 7519), which let other programs verify a client's identity themselves.

They are signed with an Ed25519 key (RFC 8037) derived from the cluster secret, so any member can sign and
verify them. During a secret rotation, the first key signs and both are accepted.

Trusting a token's own header to choose the algorithm enables forgery. The header must therefore be
byte-identical to one that members produce.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Sequence
from typing import Any

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from raftos.security.keys import derive

ISSUER = "raftos"
_KEY_BYTES = 32
_NAME_BYTES = 8


class Claims(msgspec.Struct, frozen=True):
    """A JWT's claims, under their standard names. Times are Unix seconds."""

    aud: str
    """The cluster's name."""
    sub: str
    """The display name of the login's owner."""
    role: str
    sid: str
    """The token id of the login that issued the JWT."""
    iat: int
    exp: int
    iss: str = ISSUER
    secrets: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """The only secrets that it can read."""


class Signer:
    """Signs and verifies a cluster's JWTs. `secrets` are the cluster secrets, the current one first."""

    def __init__(self, secrets: Sequence[bytes]) -> None:
        private_keys = [
            Ed25519PrivateKey.from_private_bytes(derive(secret, "raftos jwt", _KEY_BYTES))
            for secret in secrets
        ]
        self._keys = {_header(_public(key)["kid"]): key for key in private_keys}
        self.public = msgspec.json.encode({"keys": [_public(key) for key in private_keys]})
        """The public keys, as a JSON Web Key Set (RFC 7517)."""

    def sign(self, claims: Claims) -> str:
        """Return a JWT with these claims, signed with the current key."""
        header, key = next(iter(self._keys.items()))
        signed_part = f"{header}.{_encode(msgspec.json.encode(claims))}"
        return f"{signed_part}.{_encode(key.sign(signed_part.encode()))}"

    def is_current(self, text: str) -> bool:
        """Whether a JWT names the current key."""
        return text.startswith(next(iter(self._keys)))

    def read(self, text: str) -> Claims | None:
        """Return a JWT's claims, or None if this cluster did not sign it. Expiry is not checked."""
        signed_part, _, signature = text.rpartition(".")
        header, _, body = signed_part.partition(".")
        key = self._keys.get(header)
        if key is None:
            return None
        try:
            key.public_key().verify(_decode(signature), signed_part.encode())
        except (InvalidSignature, ValueError):
            return None
        return msgspec.json.decode(_decode(body), type=Claims)


def _public(key: Ed25519PrivateKey) -> dict[str, Any]:
    raw = key.public_key().public_bytes_raw()
    name = _encode(hashlib.sha256(raw).digest()[:_NAME_BYTES])
    return {"kty": "OKP", "crv": "Ed25519", "x": _encode(raw), "kid": name, "alg": "EdDSA", "use": "sig"}


def _header(name: str) -> str:
    return _encode(msgspec.json.encode({"alg": "EdDSA", "typ": "JWT", "kid": name}))


def _encode(raw: bytes) -> str:
    return base64.urlsafe_b64encode(raw).decode().rstrip("=")


def _decode(text: str) -> bytes:
    """Decode unpadded base64url. Raises ValueError."""
    return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
