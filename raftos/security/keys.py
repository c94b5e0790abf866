"""Keys derived from the cluster's secret, and how a credential is written.

    secret, 32 bytes -> the cluster's authority (certificates.py), the administrator's credential,
                        invitations, codes that let a browser in, the keys of each login for S3

Each is derived for its one purpose (HKDF-SHA256, RFC 5869), so none of them tells the secret or another. Who
has the secret has them all: every member, and whoever was one.

A **credential** is a line of text, `raftos_PIN_ID_SECRET`. The PIN says by which authority a client has to
know the cluster before it sends the rest: the first half of the SHA-256 fingerprint of the authority's
certificate, as `openssl x509 -fingerprint -sha256` shows it. `plain` stands for a cluster without TLS.
All is base32 in small letters, which survives headers, shells and reading out.

A browser has a credential in two **halves**, one in a cookie and `raftos_page_ID_HALF` in the page. One is
drawn, and the other is what makes the secret of it (exclusive or), so that neither tells anything.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import os
import re
import ssl

import msgspec

ADMINISTRATOR = "admin"
"""The id of the credential that follows from the secret."""
INVITATION = "join"
"""How the id of an invitation begins, which follows from the secret too; no minted id is as long."""
TASK = "run"
"""How the id of a task credential begins; the task follows, in 13 characters."""
PLAIN = "plain"
"""The pin of a cluster that has no TLS, and so nothing to know it by."""
PAGE = "page"
"""In the place of the pin: a half of a credential."""
SECRET_BYTES = 20
_ID_BYTES = 5
_ID_CHARACTERS = 8
_PIN_BYTES = 16
_HASH_BYTES = 32
CERTIFICATE = re.compile("-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")
_CREDENTIAL = re.compile("raftos_(plain|[a-z2-7]{26})_([a-z2-7]{1,16})_([a-z2-7]{32})")
_HALF = re.compile("[a-z2-7]{32}")
_ACCESS_KEY = re.compile("RAFTOS([A-Z2-7]{1,16})")
_S3_SECRET_BYTES = 25
_CODE = re.compile("(.{1,16})-([a-z2-7]{26})-([a-z2-7]{32})")


class Credential(msgspec.Struct, frozen=True):
    """Whom a line of text stands for, and by what the cluster that gave it is known."""

    pin: str
    id: str
    secret: str

    def __str__(self) -> str:
        return f"raftos_{self.pin}_{self.id}_{self.secret}"

    def __repr__(self) -> str:
        return f"Credential({self.id})"


def derive(secret: bytes, purpose: str, size_bytes: int) -> bytes:
    """A key for one purpose, always the same (HKDF-SHA256 without salt); at most 8160 bytes."""
    key, block, made = hmac.digest(bytes(_HASH_BYTES), secret, "sha256"), b"", b""
    for number in range(1, -(-size_bytes // _HASH_BYTES) + 1):
        block = hmac.digest(key, block + purpose.encode() + bytes((number,)), "sha256")
        made += block
    return made[:size_bytes]


def administrator(secret: bytes, pin: str = PLAIN) -> Credential:
    """The credential of whoever holds the cluster's secret."""
    return Credential(pin, ADMINISTRATOR, base32(derive(secret, "raftos administrator", SECRET_BYTES)))


def invitation(secret: bytes, pin: str, until_s: int) -> Credential:
    """A credential that lets machines join until a time, in seconds since 1970. It is kept nowhere."""
    name = INVITATION + base32(until_s.to_bytes(_ID_BYTES, "big"))
    return Credential(pin, name, base32(derive(secret, f"raftos {name}", SECRET_BYTES)))


def invited_until_s(credential: Credential, secret: bytes) -> int | None:
    """Until when an invitation holds; None if it is none, or not one of this cluster."""
    name = credential.id.removeprefix(INVITATION)
    if len(name) != _ID_CHARACTERS or name == credential.id:
        return None
    until_s = int.from_bytes(base64.b32decode(name.upper()), "big")
    return until_s if hmac.compare_digest(credential.secret, invitation(secret, "", until_s).secret) else None


def task_credential(secret: bytes, pin: str, task: int, fencing_token: int, principal: str) -> Credential:
    """The credential of one attempt of a task. It is stored nowhere."""
    key = derive(secret, f"raftos task {task} {fencing_token} {principal}", SECRET_BYTES)
    return Credential(pin, TASK + base32(task.to_bytes(8, "big")), base32(key))


def task_in(credential: Credential) -> int | None:
    """The task that a credential names; None if it is of another kind."""
    if len(credential.id) != len(TASK) + 13 or not credential.id.startswith(TASK):
        return None
    task = int.from_bytes(_raw(credential.id.removeprefix(TASK)), "big")
    return task if task < 2**63 else None


def read(text: str) -> Credential | None:
    """The credential in a line of text; None if it is none."""
    found = _CREDENTIAL.fullmatch(text)
    return Credential(*found.groups()) if found else None


def mint(pin: str) -> Credential:
    """A new credential. Whoever has it is let in once the cluster was given its hash."""
    return Credential(pin, base32(os.urandom(_ID_BYTES)), base32(os.urandom(SECRET_BYTES)))


def halves(text: str) -> tuple[str, str]:
    """A credential as what a page keeps of it, and what its cookie does."""
    whole = read(text)
    assert whole is not None
    drawn = base32(os.urandom(SECRET_BYTES))
    return f"raftos_{PAGE}_{whole.id}_{_combined(whole.secret, drawn)}", drawn


def whole(half: str, cookie: str) -> str:
    """The credential of two halves; empty if they are none. Whether it is a right one, they do not tell."""
    found = read(half.replace(f"_{PAGE}_", f"_{PLAIN}_", 1))
    if found is None or not _HALF.fullmatch(cookie):
        return ""
    return str(Credential(PLAIN, found.id, _combined(found.secret, cookie)))


def _combined(one: str, other: str) -> str:
    return base32(bytes(a ^ b for a, b in zip(_raw(one), _raw(other), strict=True)))


def code(secret: bytes, login: str, request_id: bytes) -> str:
    """A code for a login, by the id of its token. The cluster takes a request id once, and so the code."""
    name = f"{login}-{base32(request_id)}"
    return f"{name}-{base32(derive(secret, f'raftos code {name}', SECRET_BYTES))}"


def read_code(text: str, secret: bytes) -> tuple[str, bytes] | None:
    """The login and the request id in a code; None if it is none, or not one of this cluster."""
    found = _CODE.fullmatch(text)
    if found is None:
        return None
    login, request_id = found[1], _raw(found[2])
    return (
        (login, request_id)
        if hmac.compare_digest(text.encode(), code(secret, login, request_id).encode())
        else None
    )


def access_key(login: str) -> str:
    """The name under which S3 knows a login, by the id of its token."""
    return f"RAFTOS{login.upper()}"


def login_of(key: str) -> str | None:
    """The id of the token behind an access key; None if it is none."""
    found = _ACCESS_KEY.fullmatch(key)
    return found[1].lower() if found else None


def s3_secret(secret: bytes, login: str) -> str:
    """The key that goes with an access key: members have to know it, as signatures are made with it."""
    return base32(derive(secret, f"raftos s3 {login}", _S3_SECRET_BYTES))


def hashed(credential: Credential) -> str:
    """All that the cluster keeps of a credential. It was drawn, not thought of, so a quick hash will do."""
    return hashlib.sha256(credential.secret.encode()).hexdigest()


def pin_of(authority_pem: str) -> str:
    """The pin of an authority's certificate, the first where there are several; `plain` without any."""
    found = CERTIFICATE.search(authority_pem)
    if found is None:
        return PLAIN
    fingerprint = hashlib.sha256(ssl.PEM_cert_to_DER_cert(found[0])).digest()
    return base32(fingerprint[:_PIN_BYTES])


def overlap(one_pem: str, other_pem: str) -> bool:
    """Whether both have a certificate in common, or neither has any."""
    found = set(CERTIFICATE.findall(one_pem)), set(CERTIFICATE.findall(other_pem))
    return not found[0].isdisjoint(found[1]) or found == (set(), set())


def pinned(text: str, authority_pem: str) -> str:
    """A credential that names this authority. Any other text, or one without an authority, stays as it is."""
    found = read(text)
    return str(msgspec.structs.replace(found, pin=pin_of(authority_pem))) if found and authority_pem else text


def _raw(text: str) -> bytes:
    return base64.b32decode(text.upper() + "=" * (-len(text) % 8))


def base32(raw: bytes) -> str:
    return base64.b32encode(raw).decode().rstrip("=").lower()
