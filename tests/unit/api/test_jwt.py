"""JWTs: their rights at this API, their verification by other programs, and forgeries."""

from __future__ import annotations

import base64
import hmac
from pathlib import Path
from typing import Any

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from raftos.security import keys
from raftos.security.jwt import Claims, Signer
from tests.unit.api.credentials import status_of, token_of
from tests.unit.api.harness import SECRET, Api, run

CLAIMS = Claims(aud="test", sub="admin", role="admin", sid=keys.ADMINISTRATOR, iat=0, exp=1 << 40)


def raw(part: str) -> bytes:
    return base64.urlsafe_b64decode(part + "==")


def part(value: Any) -> str:
    return base64.urlsafe_b64encode(msgspec.json.encode(value)).decode().rstrip("=")


def forged(head: dict[str, Any], key: bytes | None = None) -> str:
    """Forge a JWT with this header, optionally using the public key as an HMAC secret."""
    signed_part = f"{part(head)}.{part(CLAIMS)}"
    signature = hmac.digest(key, signed_part.encode(), "sha256") if key else b""
    return f"{signed_part}.{base64.urlsafe_b64encode(signature).decode().rstrip('=')}"


SIGNER = Signer([SECRET])
PUBLIC = msgspec.json.decode(SIGNER.public)["keys"][0]
SIGNED = SIGNER.sign(CLAIMS)


def test_valid_jwt_is_accepted() -> None:
    """The control for the rejection tests below."""
    assert SIGNER.read(SIGNED) == CLAIMS


@pytest.mark.slow
@pytest.mark.parametrize(
    "wrong",
    [
        forged({"alg": "none"}),
        forged({"alg": "none", "typ": "JWT", "kid": PUBLIC["kid"]}),
        forged({"alg": "HS256", "typ": "JWT", "kid": PUBLIC["kid"]}, raw(PUBLIC["x"])),
        forged({"alg": "EdDSA", "typ": "JWT", "kid": PUBLIC["kid"]}, raw(PUBLIC["x"])),
        Signer([b"o" * 32]).sign(CLAIMS),
        SIGNED.rpartition(".")[0] + ".",
        SIGNED.replace(part(CLAIMS), part({**msgspec.to_builtins(CLAIMS), "sub": "x"})),
        SIGNER.sign(msgspec.structs.replace(CLAIMS, aud="another")),
        SIGNER.sign(msgspec.structs.replace(CLAIMS, exp=1_000)),
        SIGNER.sign(msgspec.structs.replace(CLAIMS, sid="nobody")),
        "..",
        "a.b.\N{SNOWMAN}",
    ],
    ids=[
        "alg none", "alg none, own kid", "another algorithm", "no signature of that kind", "foreign key",
        "unsigned", "changed", "another cluster", "expired", "no login", "dots", "no base64",
    ],
)  # fmt: skip
def test_invalid_jwt_is_rejected(tmp_path: Path, wrong: str) -> None:

    async def scenario(api: Api) -> None:
        assert await status_of(api, f"Bearer {wrong}") == 401

    run(tmp_path, scenario)


def test_jwt_has_the_rights_and_lifetime_of_its_login(tmp_path: Path) -> None:
    """It cannot create or end logins, because third parties may have seen it."""

    async def scenario(api: Api) -> None:
        header = await token_of(api, "viewer", ttl_ms=5_000)
        made = (await api.post("/v1/login/jwt", {}, authorization=header)).json
        bearer = f"Bearer {made['jwt']}"
        assert made["expires_ms"] <= api.consensus.cluster_time_ms() + 5_000
        assert (await api.get("/v1/whoami", authorization=bearer)).json["name"] == "somebody"
        assert await status_of(api, bearer, "/v1/kv/put", {"key": "a", "value": "1"}) == 403
        for path in ("/v1/login/jwt", "/v1/login/code", "/v1/logout"):
            assert await status_of(api, bearer, path, {}) == 403
        await api.post("/v1/access/revoke_token", {"id": header.split("_")[2]})
        assert await status_of(api, bearer) == 401

    run(tmp_path, scenario)


def test_admin_jwt_cannot_gain_lasting_access(tmp_path: Path) -> None:
    """It cannot create a token, join a member, or run a task that could read the cluster secret."""

    async def scenario(api: Api) -> None:
        bearer = f"Bearer {(await api.post('/v1/login/jwt', {})).json['jwt']}"
        token = {"id": "x", "hash": "0f" * 32, "name": "x", "role": "admin"}
        machine = {"id": "m", "name": "m", "peer_address": "127.0.0.1:1", "endpoint": "http://127.0.0.1:1"}
        assert await status_of(api, bearer, "/v1/access/create_token", token) == 403
        assert await status_of(api, bearer, "/v1/cluster/join", machine) == 403
        submit = {"spec": {"argv": ["cat", "secret"]}, "count": 1}
        made = await api.post("/v1/tasks/submit", submit, authorization=bearer)
        shown = await api.get(f"/v1/tasks/show?id={made.json['id']}", authorization=bearer)
        assert shown.json["where"] == {"isolated": "yes"}

    run(tmp_path, scenario)


def test_jwt_verifies_with_the_published_key(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        jwt = (await api.post("/v1/login/jwt", {"ttl_ms": 60_000})).json["jwt"]
        [key] = (await api.get("/.well-known/jwks.json", authorization=None)).json["keys"]
        head, body, signature = jwt.split(".")
        assert msgspec.json.decode(raw(head)) == {"alg": "EdDSA", "typ": "JWT", "kid": key["kid"]}
        Ed25519PublicKey.from_public_bytes(raw(key["x"])).verify(raw(signature), f"{head}.{body}".encode())
        claims = msgspec.json.decode(raw(body))
        assert claims["aud"] == "test"
        assert claims["sub"] == "admin"
        assert claims["exp"] - claims["iat"] == 60

    run(tmp_path, scenario)
