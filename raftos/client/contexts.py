"""Saved contexts, and resolving which cluster and credential a client uses.

A **context** names one cluster: its endpoints, a token and, with TLS, its CA certificate. All contexts are
stored in `$RAFTOS_HOME/contexts.json` (mode 0600), which is replaced atomically. Writers take a lock file, so
two concurrent runs of `raftos dev start` both keep their context.

Endpoints and token are resolved separately; the first source that has a value wins:

| endpoints                              | token                                                   |
|----------------------------------------|---------------------------------------------------------|
| the argument                           | the argument                                            |
| the named context                      | the named context                                       |
| `RAFTOS_ENDPOINTS` (comma-separated)   | `RAFTOS_TOKEN`, then the content of `RAFTOS_TOKEN_FILE` |
| `RAFTOS_SEEDS`, as set for a member    | derived from `RAFTOS_SECRET_FILE`                       |
| the current context                    | the current context                                     |

A client created from a context keeps it up to date (`learn`): the endpoints when the membership changes, and
the CA certificates when the cluster secret is rotated.

The current context is the one named by `RAFTOS_CONTEXT`, or else the one selected with `raftos context use`.
In a task of a local cluster, only that cluster's contexts can be the selected one.
An empty variable counts as unset.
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
from raftos.client.http.token_file import read_when_written
from raftos.common.durable import write_json
from raftos.common.home import home
from raftos.common.local_cluster import ENDPOINTS_VARIABLE
from raftos.common.portable import lock_file, unlock_file
from raftos.common.redaction import Confidential, redacted
from raftos.common.textinput import read_text
from raftos.errors import InvalidInput
from raftos.security import keys

MAX_CONTEXTS_BYTES = 64 << 20
_TOKEN = re.compile("[A-Za-z0-9._-]+")
_SCHEMES = {"http", "https"}
NO_CLUSTER = "no cluster is configured; start one with `raftos dev start`, or name a member with --endpoint"
NO_ACCESS = (
    'no cluster is configured in this task; submit it with `--access user`, or access="user" in Python'
)


class Context(Confidential, frozen=True):
    """Saved connection details of one cluster: its members' base URLs, a token, and its name.

    `authority` is the CA certificate as PEM; empty without TLS. During a secret rotation it holds two
    certificates, the active one first. `members` are the endpoints that the cluster last reported; only these
    are dropped when their member is removed.
    """

    endpoints: tuple[str, ...]
    token: str
    cluster: str
    authority: str = ""
    members: tuple[str, ...] = ()

    def following(self, answering: str, members: Sequence[str]) -> Context:
        """Return a copy of this context with the endpoints of `members`, the `answering` one first."""
        kept = (each for each in self.endpoints if each in members or each not in self.members)
        endpoints = dict.fromkeys((answering, *kept, *members))
        return msgspec.structs.replace(self, endpoints=tuple(endpoints), members=tuple(members))


class Contexts(msgspec.Struct, frozen=True):
    """The contents of `contexts.json`."""

    current: str | None = None
    contexts: dict[str, Context] = {}


class Target(Confidential, frozen=True):
    """The endpoints that a client connects to, in order of preference, and its credential.

    `cluster` is the cluster's name if the endpoints come from a context, else empty. Without `authority`,
    members are verified against the pin in the token. `context` names the context that the token comes from,
    if any, and `members` is copied from that context. `token_file` is read when the token is rejected.
    """

    endpoints: tuple[str, ...]
    token: str
    cluster: str = ""
    authority: str = ""
    context: str = ""
    members: tuple[str, ...] = ()
    token_file: str = ""


def contexts_file() -> Path:
    return home() / "contexts.json"


def load() -> Contexts:
    """Read all contexts; a missing file has none. Raises InvalidInput for a damaged file."""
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
    """Return the name of the current context. RAFTOS_CONTEXT may name one that does not exist."""
    return os.environ.get("RAFTOS_CONTEXT") or _selected(known)


def _selected(known: Contexts) -> str | None:
    """Return the user's choice. A local cluster's task gets a context of that cluster, or none."""
    local_endpoints = os.environ.get(ENDPOINTS_VARIABLE)
    if not local_endpoints or os.environ.get("RAFTOS_HOME"):
        return known.current
    members = set(local_endpoints.split(","))
    local_names = [
        name for name, context in known.contexts.items() if members.intersection(context.endpoints)
    ]
    if known.current in local_names:
        return known.current
    return local_names[0] if local_names else None


def put(name: str, context: Context, *, use: bool = True) -> None:
    """Add or replace a context; with `use`, or if none is current, it becomes the current one.

    Raises InvalidInput.
    """
    _check_token(context.token)
    checked = msgspec.structs.replace(context, endpoints=_normalize(context.endpoints))
    _change(
        lambda known: Contexts(
            name if use else known.current or name,
            {**known.contexts, name: checked},
        )
    )


def remove(name: str) -> None:
    """Delete a context if it exists. If it was the current one, no context is current afterwards."""

    def without(known: Contexts) -> Contexts:
        rest = {other: context for other, context in known.contexts.items() if other != name}
        return Contexts(known.current if known.current in rest else None, rest)

    _change(without)


def learn(target: Target, change: Callable[[Context], Context]) -> None:
    """Apply `change` to the context that `target` came from, if it still exists with the same token.

    Raises InvalidInput, also if another process holds the lock: the update is not worth waiting for, because
    the cluster reports it again.
    """

    def learnt(known: Contexts) -> Contexts:
        context = known.contexts.get(target.context)
        if context is None or keys.pinned(context.token, target.authority) != target.token:
            return known
        return Contexts(known.current, {**known.contexts, target.context: change(context)})

    if contexts_file().exists():
        _change(learnt, waits=False)


def saved_endpoints(target: Target) -> tuple[str, ...]:
    """Return the endpoints that the target's context has now; none unless it still has the same token."""
    try:
        context = load().contexts.get(target.context)
        if context is None or keys.pinned(context.token, target.authority) != target.token:
            return ()
        return _normalize(context.endpoints)
    except InvalidInput:
        return ()


def saved_trust(target: Target) -> tuple[str, str]:
    """Return the CAs and the pin that the context or token file now has for the target's token.

    Both are empty if it has none.
    """
    own = keys.read(target.token)
    try:
        context = load().contexts.get(target.context) if target.context else None
        saved = keys.read(context.token if context else environment_token())
    except InvalidInput:
        return "", ""
    if own is None or saved is None or saved.secret != own.secret:
        return "", ""
    return (context.authority, "") if context else ("", saved.pin)


def resolve(
    endpoints: Sequence[str] | None = None, context: str | None = None, token: str | None = None
) -> Target:
    """Resolve endpoints and token from the arguments, environment and contexts. Raises InvalidInput."""
    if isinstance(endpoints, str):
        endpoints = endpoints.replace(",", " ").split()
    if endpoints and token:
        _check_token(token)
        return Target(_normalize(endpoints), token)
    if context is None and token is None and (derived := _target_from_secret(endpoints)) is not None:
        return derived
    known = load()
    named = _find(known, context)
    name = context or current(known)
    chosen = named or _find(known, name)
    addresses = endpoints or (None if named else _listed_endpoints())
    file = environment_token_file() if token is None and not named else ""
    if token is None:
        token = named.token if named else environment_token() or (chosen.token if chosen else "")
    _check_token(token)
    origin = ""
    authority = ""
    if chosen and name and chosen.token == token:
        origin = name
        authority = chosen.authority
        token = keys.pinned(token, authority)
    elif "." in token:  # A JWT has no fingerprint, so trust the CA of the context that has these endpoints.
        wanted = set(_normalize(addresses or (chosen.endpoints if chosen else ())))
        saved = (*filter(None, [chosen]), *known.contexts.values())
        authority = next((each.authority for each in saved if wanted & set(_normalize(each.endpoints))), "")
    if addresses:
        return Target(_normalize(addresses), token, authority=authority, context=origin, token_file=file)
    if chosen is None:
        raise InvalidInput(NO_ACCESS if os.environ.get("RAFTOS_TASK_ID") else NO_CLUSTER)
    return Target(
        endpoints=_normalize(chosen.endpoints),
        token=token,
        cluster=chosen.cluster,
        authority=authority,
        context=origin,
        members=chosen.members,
        token_file=file,
    )


def _target_from_secret(endpoints: Sequence[str] | None) -> Target | None:
    """Derive a target from `RAFTOS_SECRET_FILE`; None if it is unset, a token is set, or no endpoint is."""
    if not os.environ.get(secret_auth.SECRET_FILE) or environment_token():
        return None
    addresses = _normalize(endpoints or _listed_endpoints())
    if not addresses:
        return None
    token, authority = secret_auth.credential(tls=addresses[0].startswith("https:"))
    return Target(addresses, token, authority=authority)


def _find(known: Contexts, name: str | None) -> Context | None:
    """Return the named context, or None without a name. Raises InvalidInput if it does not exist."""
    if name is None:
        return None
    if name not in known.contexts:
        names = ", ".join(sorted(known.contexts)) or "none"
        raise InvalidInput(
            f"no context is named {redacted(name)}; `raftos context ls` lists the saved contexts: {names}"
        )
    return known.contexts[name]


def _listed_endpoints() -> list[str]:
    """Return the endpoints in `RAFTOS_ENDPOINTS`, or else those derived from `RAFTOS_SEEDS`."""
    listed = os.environ.get("RAFTOS_ENDPOINTS", "").split(",")
    return [endpoint.strip() for endpoint in listed if endpoint.strip()] or secret_auth.endpoints()


def environment_token_file() -> str:
    """Return the path in `RAFTOS_TOKEN_FILE`; empty if it does not apply, or cannot be read twice."""
    name = os.environ.get("RAFTOS_TOKEN_FILE", "")
    if not name or os.environ.get("RAFTOS_TOKEN", "").strip():
        return ""
    is_stream = os.path.exists(name) and not os.path.isfile(name)  # noqa: PTH110, PTH113 - they never raise
    return "" if is_stream else str(Path(name).absolute())


def environment_token() -> str:
    """Return the token from `RAFTOS_TOKEN` or `RAFTOS_TOKEN_FILE`; empty if neither is set."""
    if token := os.environ.get("RAFTOS_TOKEN", "").strip():
        return token
    file = os.environ.get("RAFTOS_TOKEN_FILE")
    if not file:
        return ""
    try:
        token = read_when_written(file)
    except (OSError, InvalidInput) as error:
        raise InvalidInput(f"cannot read the token in {file} (RAFTOS_TOKEN_FILE): {error}") from error
    if not token:
        raise InvalidInput(
            f"{file} is empty (RAFTOS_TOKEN_FILE); write a token from `raftos token create` to it"
        )
    return token


def _normalize(endpoints: Sequence[str]) -> tuple[str, ...]:
    """Normalize endpoints to base URLs without a trailing slash, dropping duplicates and keeping order."""
    return tuple(dict.fromkeys(_normalize_endpoint(endpoint) for endpoint in endpoints))


def _normalize_endpoint(endpoint: str) -> str:
    """Return an endpoint as `SCHEME://HOST:PORT`. Raises InvalidInput."""
    url = endpoint if "://" in endpoint else f"http://{endpoint}"
    try:
        parts = urlsplit(url)
        complete = parts.scheme in _SCHEMES and parts.hostname and parts.port and not parts.path.strip("/")
    except ValueError:
        complete = False
    if not complete or not url.isascii() or not url.isprintable() or " " in url:
        raise InvalidInput(
            f"endpoint {redacted(endpoint)} is not a member's address; write http://127.0.0.1:4001"
        )
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"


def _check_token(token: object) -> None:
    """Raise InvalidInput if a token has characters that no token has."""
    # The token goes into an HTTP header, where a line break would inject another header.
    if token and not (isinstance(token, str) and _TOKEN.fullmatch(token)):
        raise InvalidInput(
            "a token has letters, digits and underscores only; use the complete output of `raftos token show`"
        )


def _change(change: Callable[[Contexts], Contexts], *, waits: bool = True) -> None:
    """Apply `change` to the saved contexts under their lock. Raises InvalidInput."""
    try:
        home().mkdir(mode=0o700, parents=True, exist_ok=True)
        with _locked(waits=waits):
            before = load()
            if (after := change(before)) != before:
                file = contexts_file()
                write_json(file.resolve() if _is_protected(file) else file, after, among_user_files=True)
    except OSError as error:
        raise InvalidInput(f"cannot write the contexts in {contexts_file()}: {error.strerror}") from error


@contextmanager
def _locked(*, waits: bool) -> Iterator[None]:
    """Hold the lock of the contexts file during the block."""
    with (home() / "contexts.lock").open("a") as lock:
        lock_file(lock.fileno(), wait=waits)
        try:
            yield
        finally:
            # Closing is not enough: a child forked in the meantime shares the open file and its lock.
            unlock_file(lock.fileno())
