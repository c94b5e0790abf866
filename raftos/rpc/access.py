"""Login, logout and the caller's identity.

Users and tokens themselves are a domain (`state/domains/access`), with commands of their own.

A **browser** asks for a cookie, as no script can read that. But browsers send a host's cookies to every port
of it, a task's own web server too: so the cookie is half of a token, and the page sends the other half
itself, as any token. Neither says anything of the whole.

A **code** takes somebody's login into a browser: it is good once and for a minute, so it may stand in an
address.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from raftos.errors import Denied, LimitReached, NoQuorum, OutcomeUnknown, Unauthorized
from raftos.rpc.base import Verb
from raftos.state.command import described
from raftos.state.domains.access import Role

MAX_PASSWORD_LENGTH = 1_024
LOGIN_TTL_MS = 30 * 24 * 3600 * 1000
CODE_TTL_MS = 60_000
JWT_TTL_MS, MAX_JWT_TTL_MS = 600_000, 24 * 3600 * 1000

Cookie = Annotated[
    bool,
    described("For pages of this member: set half of the token as a cookie, and answer with the other half."),
]


class LogIn(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Get a token for the name and password of a user. It has the user's role, and lasts 30 days."""

    user: Annotated[str, described("The user's name.", minLength=1)]
    password: Annotated[str, described("The user's password.", minLength=1, maxLength=MAX_PASSWORD_LENGTH)]
    cookie: Cookie = False


class GetCode(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Get a code that lets a browser in under the same name. It is good once, within a minute."""


class Code(msgspec.Struct, frozen=True):
    """The code, for `login.enter`."""

    code: str


class Enter(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Exchange a code for a token. It may do what the login may that the code is from, and ends with it."""

    code: Annotated[str, described("As `login.code` gave it.", minLength=1)]
    cookie: Cookie = False


class GetJwt(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Get a signed JWT that says whose login this is, for programs that check it themselves.

    They find the keys at `/.well-known/jwks.json`. Here it opens what the login does, while that stands.
    """

    ttl_ms: Annotated[
        int, described("How long it is good, if the login is.", minimum=1_000, maximum=MAX_JWT_TTL_MS)
    ] = JWT_TTL_MS


class Jwt(msgspec.Struct, frozen=True):
    """A JWT (EdDSA), and when it expires."""

    jwt: str
    expires_ms: int


class GetS3Keys(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Get the keys with which this login signs requests for S3. They end with it."""


class S3Keys(msgspec.Struct, frozen=True):
    """An access key, the secret that goes with it, and where S3 is spoken."""

    access_key: str
    secret_key: str
    endpoint: str


class LoggedIn(msgspec.Struct, frozen=True):
    """A token that nobody can show again; with `cookie` a half that opens nothing without the other."""

    token: str
    name: str
    role: Role
    expires_ms: int | None


class LogOut(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Revoke the token that this is sent with."""


class LoggedOut(msgspec.Struct, frozen=True):
    """Whose token opens nothing any more."""

    name: str


class WhoAmI(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Say whom the token that this is sent with stands for."""


class Myself(msgspec.Struct, frozen=True):
    """A name, what it may do, and where. Null: until the token is revoked."""

    name: str
    role: Role
    cluster: str
    expires_ms: int | None


LOGIN = Verb(
    name="login",
    request=LogIn,
    answer=LoggedIn,
    raises=(Unauthorized, LimitReached, NoQuorum, OutcomeUnknown),
    is_open=True,
)
CODE = Verb(name="login.code", request=GetCode, answer=Code, raises=(Denied,))
ENTER = Verb(
    name="login.enter",
    request=Enter,
    answer=LoggedIn,
    raises=(Unauthorized, LimitReached, NoQuorum, OutcomeUnknown),
    is_open=True,
)
JWT = Verb(name="login.jwt", request=GetJwt, answer=Jwt, raises=(Denied,))
S3_KEYS = Verb(name="login.s3", request=GetS3Keys, answer=S3Keys, raises=(Denied,))
LOGOUT = Verb(name="logout", request=LogOut, answer=LoggedOut, raises=(Denied, NoQuorum, OutcomeUnknown))
WHOAMI = Verb(name="whoami", request=WhoAmI, answer=Myself, method="GET")

VERBS = (LOGIN, CODE, ENTER, JWT, S3_KEYS, LOGOUT, WHOAMI)
ENTRANCES = frozenset({LOGIN.route, ENTER.route})
"""Routes for whoever has no token yet, and so where strangers guess."""
