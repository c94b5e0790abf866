"""Users, tokens and roles: `client.access.create_token("viewer")`.

A token is made here and sent nowhere: the cluster is given its hash. Nobody can show it again.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from raftos.client.blocking import Blocking, blocking
from raftos.client.core import Core
from raftos.errors import InvalidInput
from raftos.rpc.access import (
    CODE,
    JWT,
    LOGIN,
    LOGOUT,
    S3_KEYS,
    WHOAMI,
    GetCode,
    GetJwt,
    GetS3Keys,
    Jwt,
    LoggedIn,
    LogIn,
    LogOut,
    Myself,
    S3Keys,
    WhoAmI,
)
from raftos.security import keys
from raftos.state.domains import audit
from raftos.state.domains.access import (
    CreateToken,
    ListTokens,
    ListUsers,
    PutUser,
    RemoveUser,
    RevokeToken,
    Role,
    Token,
    Tokens,
    User,
    UserRole,
    Users,
)
from raftos.state.domains.audit import Entries, Entry

_decode_token = msgspec.msgpack.Decoder(Token).decode
_decode_tokens = msgspec.msgpack.Decoder(Tokens).decode
_decode_user = msgspec.msgpack.Decoder(User).decode
_decode_entries = msgspec.msgpack.Decoder(Entries).decode
_decode_users = msgspec.msgpack.Decoder(Users).decode


class NewToken(msgspec.Struct, frozen=True):
    """A token that was just made: the only moment at which it can be read."""

    id: str
    token: str
    role: Role
    expires_ms: int | None

    def __repr__(self) -> str:
        return f"NewToken(id={self.id!r}, role={self.role!r})"


class AsyncAccess:
    """`client.access`: who may do what."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def whoami(self) -> Myself:
        """The name and the role behind this client's token."""
        return await self._core.ask(WHOAMI, WhoAmI())

    async def authority(self) -> str:
        """The certificate that the cluster is known by, as PEM; empty without TLS."""
        await self.whoami()
        return self._core.trust.authority

    async def create_token(
        self, role: Role, *, name: str | None = None, ttl_s: float | None = None, uses: int | None = None
    ) -> NewToken:
        """Make a token. Without `ttl_s` it lasts until it is revoked, without `uses` any number may use it.

        Raises Denied, LimitReached.
        """
        await self.whoami()  # Then the cluster is known that the token is to name.
        made = keys.mint(keys.pin_of(self._core.trust.authority))
        ttl_ms = None if ttl_s is None else max(1, int(ttl_s * 1000))
        command = CreateToken(made.id, keys.hashed(made), name or role, role, ttl_ms=ttl_ms, uses=uses)
        kept = await self._core.command(command, _decode_token)
        return NewToken(kept.id, str(made), kept.role, kept.expires_ms)

    async def revoke_token(self, id: str) -> Token:  # noqa: A002 - as it is called everywhere
        """Let a token in no more. Raises NotFound, Denied."""
        return await self._core.command(RevokeToken(id), _decode_token)

    async def tokens(self) -> Sequence[Token]:
        """The newest 1 000 tokens, logins among them. Raises Denied."""
        return (await self._core.query(ListTokens(), _decode_tokens)).items

    async def put_user(self, name: str, role: UserRole, *, password: str | None = None) -> User:
        """Add a user, or give one another role or password. Raises Denied, LimitReached."""
        if password is not None and not password:
            raise InvalidInput("a password has at least one character")
        from raftos.security import passwords  # Its library is loaded by nobody else.

        hashed = None if password is None else passwords.hashed(password)
        return await self._core.command(PutUser(name, role, hashed), _decode_user)

    async def remove_user(self, name: str) -> User:
        """Remove a user and every login of that name. Raises NotFound, Denied."""
        return await self._core.command(RemoveUser(name), _decode_user)

    async def users(self) -> Sequence[User]:
        """All users by name. Raises Denied."""
        return (await self._core.query(ListUsers(), _decode_users)).items

    async def audit(self, *, after: int = 0, since_ms: int = 0, limit: int = 100) -> Sequence[Entry]:
        """Who ran the cluster, and how it ended: entries after a number, in their order. Raises Denied."""
        return (await self._core.query(audit.List(after, since_ms, limit), _decode_entries)).items

    async def login(self, user: str, password: str) -> LoggedIn:
        """A token for the name and password of a user. Raises Unauthorized."""
        return await self._core.ask(LOGIN, LogIn(user, password))

    async def code(self) -> str:
        """A code that lets a browser in under this client's name: good once, within a minute.

        A member's page takes it from behind the `#` of its address. Raises Denied.
        """
        return (await self._core.ask(CODE, GetCode())).code

    async def jwt(self, *, ttl_s: float = 600.0) -> Jwt:
        """A signed JWT for programs that check by themselves whose login this is. Raises Denied.

        They find the keys at `/.well-known/jwks.json` of any member. Its audience is the cluster's name.
        """
        return await self._core.ask(JWT, GetJwt(int(ttl_s * 1000)))

    async def s3_keys(self) -> S3Keys:
        """The keys with which this client's login signs requests for S3. Raises Denied."""
        return await self._core.ask(S3_KEYS, GetS3Keys())

    async def logout(self) -> None:
        """Revoke this client's own token; the administrator's stays."""
        await self._core.ask(LOGOUT, LogOut())


class BlockingAccess(Blocking):
    """`client.access`: who may do what."""

    whoami = blocking(AsyncAccess.whoami)
    authority = blocking(AsyncAccess.authority)
    create_token = blocking(AsyncAccess.create_token)
    revoke_token = blocking(AsyncAccess.revoke_token)
    tokens = blocking(AsyncAccess.tokens)
    put_user = blocking(AsyncAccess.put_user)
    remove_user = blocking(AsyncAccess.remove_user)
    users = blocking(AsyncAccess.users)
    audit = blocking(AsyncAccess.audit)
    login = blocking(AsyncAccess.login)
    code = blocking(AsyncAccess.code)
    jwt = blocking(AsyncAccess.jwt)
    s3_keys = blocking(AsyncAccess.s3_keys)
    logout = blocking(AsyncAccess.logout)
