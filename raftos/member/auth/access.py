"""Logging in and out, and who somebody is.

A login is a token of a user: made here, agreed on as any other, and sent once. Passwords are compared on a
thread of their own, one at a time: each costs 64 MiB and a fifth of a second, which nobody shall multiply.
Each address has one there at most, so whoever guesses from one holds up nobody elsewhere.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from weakref import WeakValueDictionary

import msgspec

from raftos.errors import Conflict, Denied, InvalidInput, RaftosError, Unauthorized
from raftos.levels import PRINCIPALS_SINCE
from raftos.member.member import Member
from raftos.rpc.access import (
    CODE,
    CODE_TTL_MS,
    ENTER,
    JWT,
    LOGIN,
    LOGIN_TTL_MS,
    LOGOUT,
    MAX_JWT_TTL_MS,
    S3_KEYS,
    WHOAMI,
    Code,
    Enter,
    GetCode,
    GetJwt,
    GetS3Keys,
    Jwt,
    LoggedIn,
    LoggedOut,
    LogIn,
    LogOut,
    Myself,
    S3Keys,
    WhoAmI,
)
from raftos.rpc.agents import ENROLL, Enroll, Enrolled
from raftos.rpc.base import MEMBER, Identity
from raftos.security import keys, passwords
from raftos.state.command import Command, created_ms, new_request_id
from raftos.state.domains.access import CreateToken, DeriveToken, RevokeToken, Use
from raftos.state.domains.access.domain import password_of
from raftos.state.domains.agents.domain import name_if_alive

_STALE_CODE = "this code was already used or is over a minute old; request a new one"


class AccessService:
    """`pin` is what the cluster is known by, for the tokens made here."""

    def __init__(self, member: Member, pin: str) -> None:
        self._member = member
        self._pin = member.credentials.pin = pin
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="passwords")
        self._lines: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """By address, where those wait who sent a password from there."""
        self.served = (
            LOGIN.by(self.log_in),
            CODE.by(self.code),
            ENTER.by(self.enter),
            JWT.by(self.jwt),
            S3_KEYS.by(self.s3_keys),
            LOGOUT.by(self.log_out),
            WHOAMI.by(self.who_am_i),
            ENROLL.by(self.enroll),
        )

    async def log_in(self, wanted: LogIn, who: Identity, deadline: float) -> LoggedIn:
        """A token for a user. Raises Unauthorized, Unavailable."""
        token = await self.token_for(wanted, LOGIN_TTL_MS, who.address, deadline)
        return await self._logged_in(token, deadline)

    async def token_for(
        self, wanted: LogIn, ttl_ms: int | None, address: str, deadline: float
    ) -> keys.Credential:
        """A token for a name and a password, for so long or until it is revoked. Raises as `log_in`."""
        known = self._member.read_now(lambda db: password_of(db, wanted.user))
        loop = asyncio.get_running_loop()
        async with self._lines.setdefault(address, asyncio.Lock()):
            is_right = await loop.run_in_executor(self._thread, passwords.is_right, wanted.password, known)
        if not is_right:
            raise Unauthorized("invalid user name or password")
        token = keys.mint(self._pin)
        login = CreateToken(token.id, keys.hashed(token), wanted.user, user=wanted.user, ttl_ms=ttl_ms)
        await self._member.submit_own(login, deadline)
        return token

    async def _logged_in(self, token: keys.Credential, deadline: float) -> LoggedIn:
        made = await self._member.identify(str(token), deadline)
        assert made.role is not None
        return LoggedIn(str(token), made.name, made.role, made.expires_ms)

    async def code(self, _: GetCode, who: Identity, _deadline: float) -> Code:
        """A code for a browser. Raises Denied."""
        _require_login(who)
        request_id = new_request_id(self._member.consensus.cluster_time_ms())
        return Code(self._member.credentials.code(who.token or keys.ADMINISTRATOR, request_id))

    async def enter(self, wanted: Enter, who: Identity, deadline: float) -> LoggedIn:
        """A token for a code. Raises Unauthorized, Unavailable.

        The code has the id of the request that makes the token. So the cluster itself sees to it that there
        is only one, whichever members are asked.
        """
        found = self._member.credentials.read_code(wanted.code)
        if found is None or created_ms(found[1]) < self._member.consensus.cluster_time_ms() - CODE_TTL_MS:
            raise Unauthorized(_STALE_CODE)
        login, request_id = found
        token = keys.mint(self._pin)
        if login == keys.ADMINISTRATOR and self._member.machine.level < PRINCIPALS_SINCE:
            made: Command = CreateToken(token.id, keys.hashed(token), login, "admin", ttl_ms=LOGIN_TTL_MS)
        else:
            made = DeriveToken(token.id, keys.hashed(token), login, LOGIN_TTL_MS)
        [outcome] = await self._member.submit(MEMBER, [(request_id, made)], deadline)
        if isinstance(outcome, Conflict | Denied):
            raise Unauthorized(_STALE_CODE)
        if isinstance(outcome, RaftosError):
            raise outcome
        given = await self._logged_in(token, deadline)
        self._member.writes.done(msgspec.structs.replace(who, name=given.name), LOGIN.name, wanted, None)
        return given

    async def jwt(self, wanted: GetJwt, who: Identity, _deadline: float) -> Jwt:
        """A JWT that lasts no longer than the login. Raises Denied, InvalidInput."""
        from raftos.security.jwt import Claims

        _require_login(who)
        if not 1_000 <= wanted.ttl_ms <= MAX_JWT_TTL_MS:
            raise InvalidInput("the lifetime of a JWT must be between a second and a day")
        assert who.role is not None
        now_ms, ahead_ms = self._member.consensus.cluster_time_ms(), self._member.machine.ahead_ms
        until_ms = now_ms + wanted.ttl_ms
        until_ms = min(until_ms, who.expires_ms or until_ms)
        claims = Claims(
            aud=self._member.config.cluster,
            sub=who.name,
            role=who.role,
            sid=who.token or keys.ADMINISTRATOR,
            iat=(now_ms + ahead_ms) // 1000,
            exp=(until_ms + ahead_ms) // 1000,
        )
        return Jwt(self._member.credentials.signer.sign(claims), claims.exp * 1000)

    async def s3_keys(self, _: GetS3Keys, who: Identity, _deadline: float) -> S3Keys:
        """The keys of the login that asks, and never those of another. Raises Denied."""
        _require_login(who)
        access_key, secret_key = self._member.credentials.s3_keys(who.token or keys.ADMINISTRATOR)
        return S3Keys(access_key, secret_key, self._member.endpoint)

    async def enroll(self, wanted: Enroll, who: Identity, deadline: float) -> Enrolled:
        """A credential for one agent; a token for a number of machines counts this one.

        That credential is for this machine, and used up by it: it lets no other one in. Raises Denied, and
        Conflict where another machine would lose its id, and so its tasks, to this one.
        """
        if wanted.id in self._member.roster.all_records():
            raise Denied("this id belongs to a member, which needs no credential to run tasks")
        self._refuse_living(wanted)
        if who.token:
            await self._member.submit_own(Use(who.token, wanted.id), deadline)
        token = keys.mint(self._pin)
        made = CreateToken(token.id, keys.hashed(token), wanted.id, "agent", uses=1)
        await self._member.submit_own(made, deadline)
        await self._member.submit_own(Use(token.id, wanted.id), deadline)
        return Enrolled(str(token), self._member.config.cluster)

    def _refuse_living(self, wanted: Enroll) -> None:
        name = self._member.read_now(lambda db: name_if_alive(db, wanted.id))
        if name is None:
            return
        own = self._member.credentials.identify(wanted.token)
        if own is None or (own.role, own.name) != ("agent", wanted.id):
            raise Conflict(
                f"the node {name} has this id and is alive; try again once `raftos node ls` shows it as "
                "down, or, if this directory was copied from that node, remove member.json here"
            )

    async def log_out(self, _: LogOut, who: Identity, deadline: float) -> LoggedOut:
        """Revoke the token that was shown. Raises Denied, Unavailable."""
        _require_login(who)
        if who.token:
            await self._member.submit_own(RevokeToken(who.token), deadline)
        return LoggedOut(who.name)

    async def who_am_i(self, _: WhoAmI, who: Identity, _deadline: float) -> Myself:
        assert who.role is not None
        return Myself(who.name, who.role, self._member.config.cluster, who.expires_ms)


def _require_login(who: Identity) -> None:
    """Raises Denied for a JWT or a task credential."""
    if who.is_delegated:
        kind = "JWT" if who.by_jwt else "task credential"
        raise Denied(f"a {kind} cannot be used for this request; use the login's own token")
