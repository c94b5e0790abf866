"""Secrets: named values that a member encrypts before they enter the log.

Values are encrypted under a random store key, which is kept wrapped under each cluster secret. Apply never
decrypts, and events carry only names. A store key is dropped only once no secret uses it.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from raftos.errors import InvalidInput, TooLarge
from raftos.levels import ACCESS_CONDITIONS_SINCE, SECRET_ROTATION_SINCE, SECRETS_SINCE
from raftos.state.command import MAX_ROWS, Answers, Command, Event, Query, described
from raftos.state.features import since
from raftos.state.limits import check_count, check_name, check_number, check_text

MAX_NAME_BYTES = 200
MAX_VALUE_BYTES = 64 * 1024
MAX_SECRETS = 10_000

COUNT = "secrets.count"
CHANGES = "secrets.changes"
"""The tally of changes that can affect whether a task may start."""

Name = Annotated[str, described("The secret's name, without `=`.", minLength=1, maxLength=MAX_NAME_BYTES)]
KeyId = Annotated[str, described("The id of a store key.")]
ExpectedVersion = Annotated[
    int | msgspec.UnsetType,
    described("Only if the secret has this version, or else `conflict`; 0: only if it does not exist."),
    since(ACCESS_CONDITIONS_SINCE),
]


def check_secret(name: str, value: bytes = b"") -> None:
    """Validate a secret's name and the size of its value. Raises InvalidInput, TooLarge."""
    check_name("secret's name", name, MAX_NAME_BYTES)
    if "=" in name:  # Not quoted: what follows may be the value.
        raise InvalidInput("a secret's name cannot contain `=`; give the value separately")
    if len(value) > MAX_VALUE_BYTES:
        raise TooLarge(f"the secret has {len(value):,} bytes, at most {MAX_VALUE_BYTES:,} are allowed")


# Commands


class Remove(Command, frozen=True, tag="secrets.remove"):
    """Delete a secret. Running tasks keep its value, and queued tasks that need it wait."""

    since: ClassVar[int] = SECRETS_SINCE

    name: Name

    def validate(self) -> None:
        check_secret(self.name)


class Store(Command, frozen=True, tag="secrets.store"):
    """Create or replace a secret."""

    since: ClassVar[int] = SECRETS_SINCE
    internal: ClassVar[bool] = True

    name: Name
    key_id: KeyId
    nonce: Annotated[bytes, described("Associated data, unique to this version.")]
    ciphertext: Annotated[bytes, described("The encrypted value.")]
    expect_version: ExpectedVersion = msgspec.UNSET

    def validate(self) -> None:
        check_secret(self.name)


class Reencrypt(Store, frozen=True, tag="secrets.reencrypt"):
    """Move a secret to the current store key, unless its nonce shows that it has changed."""


class WrapKey(Command, frozen=True, tag="secrets.wrap_key"):
    """Store an existing store key wrapped under more cluster secrets."""

    since: ClassVar[int] = SECRETS_SINCE
    internal: ClassVar[bool] = True

    key_id: KeyId
    wrapped: Annotated[dict[str, bytes], described("By the fingerprint of a cluster secret.")]

    def validate(self) -> None:
        check_count("wrapped keys", len(self.wrapped), 1, 2)


class AddKey(WrapKey, frozen=True, tag="secrets.add_key"):
    """Make a new store key the current one, if `previous` still is."""

    previous: Annotated[str | None, described("The id of the current key; null for the first one.")]


class DropKeys(Command, frozen=True, tag="secrets.drop_keys"):
    """Delete the former store keys that no secret uses."""

    since: ClassVar[int] = SECRETS_SINCE
    internal: ClassVar[bool] = True


class WrapOutputKey(WrapKey, frozen=True, tag="secrets.wrap_output_key"):
    """Store a key of task output, wrapped under another one."""

    since: ClassVar[int] = SECRET_ROTATION_SINCE


class DropOutputKey(Command, frozen=True, tag="secrets.drop_output_key"):
    """Delete the wrapped copies of a key of task output."""

    since: ClassVar[int] = SECRET_ROTATION_SINCE
    internal: ClassVar[bool] = True

    key_id: KeyId


# Queries


class List(Query, frozen=True, tag="secrets.list"):
    """List the secrets that the caller may read, by name and without their values."""

    min_level: ClassVar[int] = SECRETS_SINCE

    prefix: Annotated[str, described("Only names that start with this.")] = ""
    after: Annotated[str, described("The last name of the previous page.")] = ""
    limit: Annotated[int, described("The page size.", minimum=1, maximum=MAX_ROWS)] = MAX_ROWS

    def validate(self) -> None:
        check_text("prefix", self.prefix, MAX_NAME_BYTES)
        check_text("cursor", self.after, MAX_NAME_BYTES)
        check_number("limit", self.limit, 1, MAX_ROWS)


# Answers and events


class Secret(msgspec.Struct, frozen=True):
    """A secret without its value. `version` counts its writes."""

    name: str
    version: int
    updated_ms: int


class Secrets(msgspec.Struct, frozen=True):
    items: list[Secret]
    more: bool = False


class KeysChanged(msgspec.Struct, frozen=True):
    """The result of a command on store keys."""


class SecretWritten(Event, frozen=True, tag="secrets.written"):
    """A secret was created or replaced."""

    name: Annotated[str, described("The secret.")]


class SecretRemoved(Event, frozen=True, tag="secrets.removed"):
    """A secret was deleted."""

    name: Annotated[str, described("The secret.")]


ANSWERS: Answers = {
    Remove: Secret,
    Store: Secret,
    Reencrypt: KeysChanged,
    WrapKey: KeysChanged,
    AddKey: KeysChanged,
    DropKeys: KeysChanged,
    WrapOutputKey: KeysChanged,
    DropOutputKey: KeysChanged,
    List: Secrets,
}
