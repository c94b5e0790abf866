"""Which cluster a user talks to, and with what credential.

A **context** is a name for one cluster: its endpoints, a token that opens it, and with TLS the certificate
it is known by. All of them live in one file, `$RAFTOS_HOME/contexts.json`, readable by the user alone (mode
0600) and replaced atomically, so that a reader never meets half a file. Changes are made under a lock beside
it: two `raftos dev start` at once both keep their context.

Endpoints and token are looked for one by one, and the first place that has any counts:

| endpoints                              | token                                                   |
|----------------------------------------|---------------------------------------------------------|
| those given                            | the one given                                           |
| of the context named                   | of the context named                                    |
| `RAFTOS_ENDPOINTS` (commas between)    | `RAFTOS_TOKEN`, then the content of `RAFTOS_TOKEN_FILE` |
| `RAFTOS_SEEDS`, as members have it     | the one that follows from `RAFTOS_SECRET_FILE`          |
| of the current context                 | of the current context                                  |

A client made from a context keeps it up to date (`learn`): with the endpoints of the members, as they come
and go, and while the cluster's secret changes, with the certificates that the cluster is known by.

The current context is the one that `RAFTOS_CONTEXT` names, or else the one that `raftos context use` chose.
An empty variable counts as one that is not set.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from raftos.client import secret_auth
from raftos.common.durable import write_json
from raftos.common.home import home
from raftos.common.portable import lock_file, unlock_file
from raftos.common.textinput import MAX_SECRET_BYTES, read_text
from raftos.errors import InvalidInput
from raftos.security import keys

MAX_CONTEXTS_BYTES = 64 << 20
_TOKEN = re.compile("[A-Za-z0-9._-]+")
_SCHEMES = {"http", "https"}
NO_CLUSTER = "no cluster is configured; start one with `raftos dev start`, or name a member with --endpoint"


class Context(msgspec.Struct, frozen=True):
    """One cluster: the base URLs of its members, a token for it, and its name.

    `authority` is the certificate its members are known by, as PEM; empty without TLS. While the cluster's
    secret changes these are two, the one in use first. `members` are the endpoints that the cluster named
    last: of those, and only those, one goes when its member does.
    """

    endpoints: tuple[str, ...]
    token: str
    cluster: str
    authority: str = ""
    members: tuple[str, ...] = ()

    def following(self, answering: str, members: Sequence[str]) -> Context:
        """The same, with the members that there are now; the one that answered comes first."""
        kept = (each for each in self.endpoints if each in members or each not in self.members)
        endpoints = dict.fromkeys((answering, *kept, *members))
        return msgspec.structs.replace(self, endpoints=tuple(endpoints), members=tuple(members))


class Contexts(msgspec.Struct, frozen=True):
    """The whole file."""

    current: str | None = None
    contexts: dict[str, Context] = {}


class Target(msgspec.Struct, frozen=True):
    """Where a client connects, in order of preference, and with what credential.

    `cluster` is the name of the cluster where the endpoints are those of a context, else empty. Without
    `authority` its members are known by the pin in the token. `context` is the name of the context that
    the token is from, if it is from one, and `members` are as there.
    """

    endpoints: tuple[str, ...]
    token: str
    cluster: str = ""
    authority: str = ""
    context: str = ""
    members: tuple[str, ...] = ()


def contexts_file() -> Path:
    return home() / "contexts.json"


def load() -> Contexts:
    """All contexts; none where the file does not exist. Raises InvalidInput for a damaged file."""
    file = contexts_file()
    try:
        return msgspec.json.decode(read_text(file, MAX_CONTEXTS_BYTES), type=Contexts)
    except FileNotFoundError:
        if _is_protected(file):
            raise InvalidInput(
                f"{file} is stored with this host's encrypted node, which is locked; start the node, or "
                "remove that link if the node was deleted"
            ) from None
        return Contexts()
    except OSError as error:
        raise InvalidInput(f"cannot read the contexts in {file}: {error.strerror}") from error
    except (msgspec.MsgspecError, InvalidInput) as error:
        raise InvalidInput(
            f"the contexts in {file} are damaged ({error}); correct or remove the file"
        ) from error


def _is_protected(file: Path) -> bool:
    """Whether encryption at rest has replaced the file with a link (`encryption/storage.py`)."""
    return file.is_symlink() and file.readlink().parent.suffix == ".private"


def current(known: Contexts) -> str | None:
    """The name of the context that counts where none is named; RAFTOS_CONTEXT may name an unknown one."""
    return os.environ.get("RAFTOS_CONTEXT") or known.current


def put(name: str, context: Context, *, use: bool = True) -> None:
    """Add or replace a context; with `use`, or if none is current, it becomes the current one.

    Raises InvalidInput.
    """
    _check_token(context.token)
    checked = msgspec.structs.replace(context, endpoints=_normal(context.endpoints))
    _change(
        lambda known: Contexts(
            name if use else known.current or name,
            {**known.contexts, name: checked},
        )
    )


def remove(name: str) -> None:
    """Forget a context; without it, or if it was the current one, none is current. Missing is fine."""

    def without(known: Contexts) -> Contexts:
        rest = {other: context for other, context in known.contexts.items() if other != name}
        return Contexts(known.current if known.current in rest else None, rest)

    _change(without)


def learn(target: Target, change: Callable[[Context], Context]) -> None:
    """Write what its cluster said of itself into the context that a target is from, if that is still there.

    Raises InvalidInput, also while somebody else writes: it will be said again.
    """

    def learnt(known: Contexts) -> Contexts:
        context = known.contexts.get(target.context)
        if context is None or keys.pinned(context.token, target.authority) != target.token:
            return known
        return Contexts(known.current, {**known.contexts, target.context: change(context)})

    if contexts_file().exists():
        _change(learnt, waits=False)


def resolve(
    endpoints: Sequence[str] | None = None, context: str | None = None, token: str | None = None
) -> Target:
    """Endpoints and token, from arguments, environment and file. Raises InvalidInput."""
    if endpoints and token:
        _check_token(token)
        return Target(_normal(endpoints), token)
    if context is None and token is None and (held := _of_secret(endpoints)) is not None:
        return held
    known = load()
    named = _find(known, context)
    name = context or current(known)
    chosen = named or _find(known, name)
    addresses = endpoints or (None if named else _listed_endpoints())
    if token is None:
        token = named.token if named else environment_token() or (chosen.token if chosen else "")
    _check_token(token)
    origin, authority = "", ""
    if chosen and name and chosen.token == token:
        origin, authority = name, chosen.authority
        token = keys.pinned(token, authority)
    if addresses:
        return Target(_normal(addresses), token, authority=authority, context=origin)
    if chosen is None:
        raise InvalidInput(NO_CLUSTER)
    return Target(_normal(chosen.endpoints), token, chosen.cluster, authority, origin, chosen.members)


def _of_secret(endpoints: Sequence[str] | None) -> Target | None:
    """The way that the environment of a member has; None if it names no secret, or a token besides."""
    if not os.environ.get(secret_auth.SECRET_FILE) or environment_token():
        return None
    addresses = _normal(endpoints or _listed_endpoints())
    if not addresses:
        return None
    token, authority = secret_auth.credential(tls=addresses[0].startswith("https:"))
    return Target(addresses, token, authority=authority)


def _find(known: Contexts, name: str | None) -> Context | None:
    if name is None:
        return None
    if name not in known.contexts:
        names = ", ".join(sorted(known.contexts)) or "none"
        raise InvalidInput(
            f"no context is named {name!r}; `raftos context ls` lists the saved contexts: {names}"
        )
    return known.contexts[name]


def _listed_endpoints() -> list[str]:
    listed = os.environ.get("RAFTOS_ENDPOINTS", "").split(",")
    return [endpoint.strip() for endpoint in listed if endpoint.strip()] or secret_auth.endpoints()


def environment_token() -> str:
    """The token that the environment has, or that a file named there has; empty if there is none."""
    if token := os.environ.get("RAFTOS_TOKEN", "").strip():
        return token
    file = os.environ.get("RAFTOS_TOKEN_FILE")
    if not file:
        return ""
    try:
        token = read_text(file, MAX_SECRET_BYTES).strip()
    except (OSError, InvalidInput) as error:
        raise InvalidInput(f"cannot read the token in {file} (RAFTOS_TOKEN_FILE): {error}") from error
    if not token:
        raise InvalidInput(
            f"{file} is empty (RAFTOS_TOKEN_FILE); write the output of `raftos token show` to it"
        )
    return token


def _normal(endpoints: Sequence[str]) -> tuple[str, ...]:
    """Base URLs without a closing slash, each once, in the order given."""
    return tuple(dict.fromkeys(_normal_endpoint(endpoint) for endpoint in endpoints))


def _normal_endpoint(endpoint: str) -> str:
    url = endpoint if "://" in endpoint else f"http://{endpoint}"
    try:
        parts = urlsplit(url)
        complete = parts.scheme in _SCHEMES and parts.hostname and parts.port and not parts.path.strip("/")
    except ValueError:
        complete = False
    if not complete or not url.isascii() or not url.isprintable() or " " in url:
        raise InvalidInput(f"endpoint {endpoint!r} is not a member's address; write http://127.0.0.1:4001")
    return f"{parts.scheme}://{parts.netloc}"


def _check_token(token: str) -> None:
    # It becomes part of a header: a line break in it would become a header of its own.
    if token and not _TOKEN.fullmatch(token):
        raise InvalidInput(
            "a token has letters, digits and underscores only; use the complete output of `raftos token show`"
        )


def _change(change: Callable[[Contexts], Contexts], *, waits: bool = True) -> None:
    try:
        home().mkdir(mode=0o700, parents=True, exist_ok=True)
        with _locked(waits=waits):
            before = load()
            if (after := change(before)) != before:
                file = contexts_file()
                write_json(file.resolve() if _is_protected(file) else file, after)
    except OSError as error:
        raise InvalidInput(f"cannot write the contexts in {contexts_file()}: {error.strerror}") from error


@contextmanager
def _locked(*, waits: bool) -> Iterator[None]:
    with (home() / "contexts.lock").open("a") as lock:
        lock_file(lock.fileno(), wait=waits)
        try:
            yield
        finally:
            # Closing is not enough: a process that was forked meanwhile has the file open as well.
            unlock_file(lock.fileno())
