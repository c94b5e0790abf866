"""Creates, tries and expires the tokens and users of API tests."""

from __future__ import annotations

import time
from contextlib import asynccontextmanager
from typing import Any

from raftos.rpc.base import MEMBER
from raftos.security import keys
from raftos.state.command import Command
from raftos.state.domains.access import CreateToken, Role
from raftos.state.domains.access.tokens import due
from tests.unit.api.harness import Api
from tests.unit.api.restricted import client_of

ROLES: list[Role] = ["viewer", "user", "operator", "admin", "member", "agent"]


async def agreed(api: Api, command: Command) -> None:
    [outcome] = await api.member.submit(MEMBER, [(None, command)], time.monotonic() + 5)
    assert isinstance(outcome, bytes), outcome


async def token_of(api: Api, role: Role, **more: Any) -> str:
    """Create a token with this role, and return it as an Authorization header value."""
    token = keys.mint(keys.PLAIN)
    if role in {"viewer", "user"} and "user" not in more:
        more.setdefault("policies", ("unrestricted",))
    await agreed(api, CreateToken(token.id, keys.hashed(token), "somebody", role, **more))
    return f"Bearer {token}"


async def status_of(api: Api, header: str, path: str = "/v1/kv/list", body: Any = None) -> int:
    if body is None:
        return (await api.get(path, authorization=header)).status
    return (await api.post(path, body, authorization=header)).status


async def works(api, token):
    return (await api.get("/v1/status", authorization=f"Bearer {token}")).status == 200


async def expire(api):
    await agreed(api, *api.member.read_now(lambda db: due(db, api.consensus.cluster_time_ms())))


async def login_token(api, name):
    """A login without the cost of a password check."""
    token = keys.mint(keys.PLAIN)
    await api.member.submit_own(CreateToken(token.id, keys.hashed(token), name, user=name), float("inf"))
    return str(token)


@asynccontextmanager
async def user(api, admin, name, role="user", policies=("personal",)):
    await admin.access.put_user(name, role, policies=policies)
    async with client_of(api, await login_token(api, name)) as client:
        yield client


async def personal(admin, name="ann", policies=("personal",)):
    return (await admin.access.create_token("user", name=name, policies=list(policies))).token
