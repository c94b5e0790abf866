"""Login, logout and the caller's identity.

Users and tokens themselves are a domain (`state/domains/access`), with their own commands.

A **browser** login uses a cookie, which scripts cannot read. But browsers send a host's cookies to all its
ports, including a task's web server. The cookie therefore holds only half of the token, and the dashboard
sends the other half as a bearer token. Neither half reveals anything about the whole.

A **code** transfers a login to a browser. It is valid once and for a minute, so it is safe in a URL.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from raftos.common.redaction import Confidential
from raftos.errors import Conflict, Denied, LimitReached, NoQuorum, OutcomeUnknown, Unauthorized
from raftos.rpc.base import Verb
from raftos.state.command import described
from raftos.state.domains.access import Role, TeamMembership

MAX_PASSWORD_LENGTH = 1_024
ADVISED_PASSWORD_LENGTH = 8
LOGIN_TTL_MS = 30 * 24 * 3600 * 1000
CODE_TTL_MS = 60_000
JWT_TTL_MS = 600_000
MAX_JWT_TTL_MS = 24 * 3600 * 1000

MAX_JWT_SECRETS = 16

Cookie = Annotated[
    bool,
    described("For the dashboard: set half of the token as a cookie, and return the other half."),
]


class LogIn(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Exchange a user's name and password for a token. The token has the user's role, and lasts 30 days."""

    user: Annotated[str, described("The user's name.", minLength=1)]
    password: Annotated[str, described("The user's password.", minLength=1, maxLength=MAX_PASSWORD_LENGTH)]
    cookie: Cookie = False


class GetCode(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Get a single-use code that logs a browser in as the caller. It expires after a minute."""


class Code(msgspec.Struct, frozen=True):
    """A single-use login code, to pass to `login.enter`."""

    code: str


class Enter(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Exchange a code for a token with the permissions and lifetime of the login that issued the code."""

    code: Annotated[str, described("The code returned by `login.code`.", minLength=1)]
    cookie: Cookie = False


class GetJwt(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Get a signed JWT that identifies this login to other programs.

    The public keys are at `/.well-known/jwks.json`. This API accepts it while the login is valid.
    """

    ttl_ms: Annotated[
        int,
        described("The JWT's lifetime, limited by that of the login.", minimum=1_000, maximum=MAX_JWT_TTL_MS),
    ] = JWT_TTL_MS
    secrets: Annotated[
        tuple[str, ...] | msgspec.UnsetType,
        described("If given, the JWT reads only these secrets, and writes none.", maxItems=MAX_JWT_SECRETS),
    ] = msgspec.UNSET


class Jwt(Confidential, frozen=True):
    """A JWT (EdDSA), and when it expires."""

    jwt: str
    expires_ms: int


class GetS3Keys(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Get the S3 credentials of this login. They expire with it."""


class S3Keys(Confidential, frozen=True):
    """An access key, its secret key, and the S3 endpoint."""

    access_key: str
    secret_key: str
    endpoint: str


class LoggedIn(Confidential, frozen=True):
    """A login's token, shown only once.

    If the login asked for a cookie, this is half of the token, and the cookie holds the other half.
    """

    token: str
    name: str
    role: Role
    expires_ms: int | None


class LogOut(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Revoke the caller's token. In a browser, also revoke that browser's logins at other members."""


class LoggedOut(msgspec.Struct, frozen=True):
    """The owner of the revoked token."""

    name: str


class WhoAmI(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Get the caller's identity."""


class GetCertificate(msgspec.Struct, frozen=True):
    """Get a client certificate for the etcd gateway. It has the caller's rights, and ends with its token."""

    public_key: Annotated[str, described("A P-256 public key in PEM.")]


class ClientCertificate(msgspec.Struct, frozen=True):
    """A certificate in PEM."""

    certificate: str


class Myself(msgspec.Struct, frozen=True):
    """The caller's name, role and cluster. A null expiry means valid until revoked."""

    name: str
    role: Role
    cluster: str
    expires_ms: int | None
    personal: Annotated[bool, described("Whether the caller is a user, and not a shared token.")] = False
    cluster_id: Annotated[str, described("Tells apart clusters with the same name.")] = ""
    teams: list[TeamMembership] = []
    works_as: Annotated[str, described("For a team's token or task: the team, which owns all its work.")] = ""
    principal: Annotated[str, described("`user:NAME`, `team:NAME`, `token:ID` or `cluster`.")] = ""
    sign_in: Annotated[str, described("For a browser: the same for all logins that end together.")] = ""


def password_warning(password: str) -> str | None:
    """Return the warning for a new password that is short."""
    if len(password) < ADVISED_PASSWORD_LENGTH:
        return f"this password is easy to guess; use at least {ADVISED_PASSWORD_LENGTH} characters"
    return None


PASSWORD_CHECK_S = 5.0
"""How long a client waits for a password check. On a busy member, an earlier retry would only add another."""

LOGIN = Verb(
    name="login",
    request=LogIn,
    answer=LoggedIn,
    attempt_timeout_s=PASSWORD_CHECK_S,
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
JWT = Verb(name="login.jwt", request=GetJwt, answer=Jwt, raises=(Denied, Conflict))
S3_KEYS = Verb(name="login.s3", request=GetS3Keys, answer=S3Keys, raises=(Denied,))
CERTIFICATE = Verb(
    name="login.certificate", request=GetCertificate, answer=ClientCertificate, raises=(Denied,)
)
LOGOUT = Verb(name="logout", request=LogOut, answer=LoggedOut, raises=(Denied, NoQuorum, OutcomeUnknown))
WHOAMI = Verb(name="whoami", request=WhoAmI, answer=Myself, method="GET")

VERBS = (LOGIN, CODE, ENTER, JWT, S3_KEYS, CERTIFICATE, LOGOUT, WHOAMI)
ENTRANCES = frozenset({LOGIN.route, ENTER.route})
"""The login routes. They need no token."""
