"""Requests on secrets that need a key, and so cannot be commands. All are POST, which nothing caches."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import UNSET, UnsetType

from raftos.errors import Conflict, LimitReached, NoQuorum, NoSpace, NotEnabled, NotFound, OutcomeUnknown
from raftos.rpc.base import Verb
from raftos.state.command import described
from raftos.state.domains.secrets import Name, Secret
from raftos.state.domains.secrets.types import ExpectedVersion

MAX_KEYS = 100


class SetSecret(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Create or replace a secret. The member encrypts the value before it enters the log."""

    name: Name
    value: Annotated[bytes, described("At most 64 KiB.")]
    request_id: Annotated[str | None, described("A version 7 UUID that makes a retry idempotent.")] = None
    expect_version: ExpectedVersion = msgspec.UNSET


class GetSecret(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Read the value of a secret. Rejected with `conflict` while the secrets are locked."""

    name: Name


class SecretValue(msgspec.Struct, frozen=True):
    """A secret with its value."""

    name: str
    value: bytes


class RotateSecrets(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Re-encrypt the secrets under a new store key, and drop the former keys."""

    resume: Annotated[bool, described("Continue with the current key, while `done` is false.")] = False


class Rotation(msgspec.Struct, frozen=True):
    """The number of secrets, and whether all of them use the new key."""

    secrets: int
    done: bool


class UnlockSecrets(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Wrap the store keys of a restored state under this cluster's secret."""

    cluster_secrets: Annotated[tuple[str, ...], described("Former cluster secrets, as hex.")] = ()
    store_keys: Annotated[tuple[str, ...], described("Store keys from a backup, as hex.")] = ()
    output_keys: Annotated[tuple[str, ...] | UnsetType, described("Likewise, keys of task output.")] = UNSET
    link: Annotated[bool | UnsetType, described("Link the former secrets' CAs to the current one.")] = UNSET


class SecretsUnlocked(msgspec.Struct, frozen=True):
    """`changed` is false if nothing was locked."""

    changed: bool


class ExportKeys(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Read the store keys, for an encrypted backup."""


class StoreKeys(msgspec.Struct, frozen=True):
    """The store keys as hex by their ids, and the ids of those that the cluster cannot unwrap."""

    keys: dict[str, str]
    locked: list[str]
    output_keys: Annotated[list[str], described("The keys that open stored task output, as hex.")] = []


_READ = (Conflict, NotEnabled, NoQuorum)
_WRITE = (*_READ, OutcomeUnknown)

SET = Verb(name="secrets.set", request=SetSecret, answer=Secret, raises=(*_WRITE, LimitReached, NoSpace))
GET = Verb(name="secrets.get", request=GetSecret, answer=SecretValue, raises=(*_READ, NotFound))
ROTATE = Verb(
    name="secrets.rotate", request=RotateSecrets, answer=Rotation, raises=_WRITE, attempt_timeout_s=5.0
)
UNLOCK = Verb(name="secrets.unlock", request=UnlockSecrets, answer=SecretsUnlocked, raises=_WRITE)
EXPORT = Verb(name="secrets.export_keys", request=ExportKeys, answer=StoreKeys, raises=_READ)

VERBS = (SET, GET, ROTATE, UNLOCK, EXPORT)
