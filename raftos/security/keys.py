"""Keys derived from the cluster secret, and the text format of credentials.

    secret, 32 bytes -> the cluster's CA (certificates.py), the administrator's credential,
                        invitations, browser login codes, each login's S3 keys

Each key is derived for one purpose (HKDF-SHA256, RFC 5869), so none reveals the secret or another key. Every
current or former member has the secret, and thus all the keys.

A **credential** is one line of text, `raftos_PIN_ID_SECRET`. The PIN identifies the CA that a client must
verify before it sends the rest: the first half of the SHA-256 fingerprint of the CA certificate, as `openssl
x509 -fingerprint -sha256` shows it, or `plain` for a cluster without TLS. All parts are lower-case base32,
which is safe in headers and shells and can be read aloud.

A browser holds a credential in two **halves**: a cookie, and `raftos_page_ID_HALF` in the dashboard. One half
is random and the other is its XOR with the secret, so neither reveals anything alone.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import os
import re
import ssl
from collections.abc import Iterable

import msgspec

ADMINISTRATOR = "admin"
"""The id of the administrator's credential, which is derived from the cluster secret."""
INVITATION = "join"
"""Id prefix of join invitations, which are derived from the cluster secret.

Random token ids are shorter than invitation ids, so the two cannot be confused.
"""
TASK = "run"
"""Id prefix of task credentials; the task id follows in 13 characters."""
BOUND = "sec"
"""Id prefix of the stored tokens that end with a cluster secret; see `bound_prefix`."""
PLAIN = "plain"
"""Replaces the CA fingerprint in the credentials of a cluster without TLS."""
PAGE = "page"
"""Replaces the CA fingerprint in the part of a browser's token that is kept outside the cookie."""
CERTIFICATE_URI = "raftos:token/"
"""Prefix of the name in an etcd client's certificate; the id of its token follows."""
SECRET_BYTES = 20
_ID_BYTES = 5
_ID_CHARACTERS = 8
_SECRET_ID_BYTES = 10
_PIN_BYTES = 16
_HASH_BYTES = 32
CERTIFICATE = re.compile("-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")
_CREDENTIAL = re.compile("raftos_(plain|[a-z2-7]{26})_([a-z2-7]{1,16})_([a-z2-7]{32})")
_HALF = re.compile("[a-z2-7]{32}")
_ACCESS_KEY = re.compile("RAFTOS([A-Z2-7]{1,16})")
_S3_SECRET_BYTES = 25
_CODE = re.compile("(.{1,16})-([a-z2-7]{26})-([a-z2-7]{32})")


class Credential(msgspec.Struct, frozen=True):
    """A parsed credential: the fingerprint (pin) of the cluster's CA, the token's id, and its secret."""

    pin: str
    id: str
    secret: str

    def __str__(self) -> str:
        return f"raftos_{self.pin}_{self.id}_{self.secret}"

    def __repr__(self) -> str:
        return f"Credential({self.id})"


def derive(secret: bytes, purpose: str, size_bytes: int) -> bytes:
    """Derive a key of at most 8160 bytes for one purpose (HKDF-SHA256 without salt)."""
    key = hmac.digest(bytes(_HASH_BYTES), secret, "sha256")
    block = b""
    output = b""
    for number in range(1, -(-size_bytes // _HASH_BYTES) + 1):
        block = hmac.digest(key, block + purpose.encode() + bytes((number,)), "sha256")
        output += block
    return output[:size_bytes]


def administrator(secret: bytes, pin: str = PLAIN) -> Credential:
    """Derive the administrator's credential from the cluster secret."""
    return Credential(pin, ADMINISTRATOR, base32(derive(secret, "raftos administrator", SECRET_BYTES)))


def invitation(secret: bytes, pin: str, until_s: int) -> Credential:
    """Derive a credential that lets members join until `until_s`, in Unix seconds. It is stored nowhere."""
    name = INVITATION + base32(until_s.to_bytes(_ID_BYTES, "big"))
    return Credential(pin, name, base32(derive(secret, f"raftos {name}", SECRET_BYTES)))


def invited_until_s(credential: Credential, secret: bytes) -> int | None:
    """Return an invitation's expiry in Unix seconds, or None if it is not an invitation of this cluster."""
    name = credential.id.removeprefix(INVITATION)
    if len(name) != _ID_CHARACTERS or name == credential.id:
        return None
    until_s = int.from_bytes(base64.b32decode(name.upper()), "big")
    return until_s if hmac.compare_digest(credential.secret, invitation(secret, "", until_s).secret) else None


def task_credential(secret: bytes, pin: str, task: int, fencing_token: int, principal: str) -> Credential:
    """Derive the credential for one run of a task from the cluster secret; it is not stored."""
    key = derive(secret, f"raftos task {task} {fencing_token} {principal}", SECRET_BYTES)
    return Credential(pin, TASK + base32(task.to_bytes(8, "big")), base32(key))


def task_in(credential: Credential) -> int | None:
    """Return the task id in a task credential, or None for other credentials."""
    if len(credential.id) != len(TASK) + 13 or not credential.id.startswith(TASK):
        return None
    task = int.from_bytes(_from_base32(credential.id.removeprefix(TASK)), "big")
    return task if task < 2**63 else None


def read(text: str) -> Credential | None:
    """Parse a credential, or return None if the text is malformed."""
    found = _CREDENTIAL.fullmatch(text)
    return Credential(*found.groups()) if found else None


def mint(pin: str, id_prefix: str = "") -> Credential:
    """Generate a random credential. It becomes valid once its hash is committed."""
    return Credential(pin, id_prefix + base32(os.urandom(_ID_BYTES)), base32(os.urandom(SECRET_BYTES)))


def secret_id(secret: bytes) -> str:
    """A public name for a cluster secret."""
    return base32(derive(secret, "raftos secret id", _SECRET_ID_BYTES))


def bound_prefix(secret: bytes) -> str:
    """Put before a random id, it makes a token valid only while the members have this secret."""
    return (BOUND + secret_id(secret))[:_ID_CHARACTERS]


def has_lost_secret(token_id: str, secrets: Iterable[bytes]) -> bool:
    """Whether a token is bound to a cluster secret other than these."""
    is_bound = len(token_id) == 2 * _ID_CHARACTERS and token_id.startswith(BOUND)
    return is_bound and not token_id.startswith(tuple(map(bound_prefix, secrets)))


def digest_of(tokens: Iterable[str]) -> str:
    """Identify a set of tokens without revealing them."""
    return hashlib.sha256(" ".join(sorted(tokens)).encode()).hexdigest()[:32]


def shared_login(secret: bytes, pin: str, token_id: str) -> Credential:
    """Derive a token from its random id, so that any member can return it to the same user again."""
    return Credential(pin, token_id, base32(derive(secret, f"raftos shared login {token_id}", SECRET_BYTES)))


def halves(text: str) -> tuple[str, str]:
    """Split a credential into two XOR shares for a browser: (bearer token, cookie value)."""
    whole = read(text)
    assert whole is not None
    mask = base32(os.urandom(SECRET_BYTES))
    return f"raftos_{PAGE}_{whole.id}_{_xor(whole.secret, mask)}", mask


def whole(half: str, cookie: str) -> str:
    """Rebuild a browser's credential from its two XOR shares: the bearer token `half` and the `cookie`.

    The credential is not verified. Return "" if either share is malformed.
    """
    found = read(half.replace(f"_{PAGE}_", f"_{PLAIN}_", 1))
    if found is None or not _HALF.fullmatch(cookie):
        return ""
    return str(Credential(PLAIN, found.id, _xor(found.secret, cookie)))


def _xor(one: str, other: str) -> str:
    return base32(bytes(a ^ b for a, b in zip(_from_base32(one), _from_base32(other), strict=True)))


def code(secret: bytes, login: str, request_id: bytes) -> str:
    """Derive a code that a browser exchanges for a login as the owner of the token with the id `login`.

    The exchange is a command with this `request_id`, so request deduplication makes the code single-use.
    """
    name = f"{login}-{base32(request_id)}"
    return f"{name}-{base32(derive(secret, f'raftos code {name}', SECRET_BYTES))}"


def read_code(text: str, secret: bytes) -> tuple[str, bytes] | None:
    """Return a login code's token id and request id, or None if this cluster did not issue it."""
    found = _CODE.fullmatch(text)
    if found is None:
        return None
    login = found[1]
    request_id = _from_base32(found[2])
    return (
        (login, request_id)
        if hmac.compare_digest(text.encode(), code(secret, login, request_id).encode())
        else None
    )


def access_key(login: str) -> str:
    """Return the S3 access key for the token id `login`."""
    return f"RAFTOS{login.upper()}"


def login_of(key: str) -> str | None:
    """Return the token id in an S3 access key, or None if the key is malformed."""
    found = _ACCESS_KEY.fullmatch(key)
    return found[1].lower() if found else None


def s3_secret(secret: bytes, login: str) -> str:
    """Derive a login's S3 secret key. SigV4 is symmetric, so members need the key itself, not a hash."""
    return base32(derive(secret, f"raftos s3 {login}", _S3_SECRET_BYTES))


def hashed(credential: Credential) -> str:
    """Return the hash that the cluster stores for a credential. Secrets are random, so SHA-256 suffices."""
    return hashlib.sha256(credential.secret.encode()).hexdigest()


def pin_of(authority_pem: str) -> str:
    """Return the truncated fingerprint of the first CA certificate in the PEM text, or `plain` if none."""
    found = CERTIFICATE.search(authority_pem)
    if found is None:
        return PLAIN
    fingerprint = hashlib.sha256(ssl.PEM_cert_to_DER_cert(found[0])).digest()
    return base32(fingerprint[:_PIN_BYTES])


def pins_of(authority_pem: str) -> frozenset[str]:
    """Return the truncated fingerprints of all CA certificates in the PEM text."""
    return frozenset(map(pin_of, CERTIFICATE.findall(authority_pem)))


def overlap(one_pem: str, other_pem: str) -> bool:
    """Whether two PEM texts share a certificate, or neither contains one."""
    one = set(CERTIFICATE.findall(one_pem))
    other = set(CERTIFICATE.findall(other_pem))
    return not one.isdisjoint(other) or not (one or other)


def pinned(text: str, authority_pem: str) -> str:
    """Return the credential `text` with this CA's fingerprint embedded in it.

    Return `text` unchanged if it is not a credential, or if there is no CA.
    """
    found = read(text)
    return str(msgspec.structs.replace(found, pin=pin_of(authority_pem))) if found and authority_pem else text


def _from_base32(text: str) -> bytes:
    return base64.b32decode(text.upper() + "=" * (-len(text) % 8))


def base32(raw: bytes) -> str:
    return base64.b32encode(raw).decode().rstrip("=").lower()
