"""Volumes: directories on one node that outlast the instances of a service. They are not replicated.

A service creates a volume by naming it. The volume has that service's owner, and one service at a time.
If another owner has the name, the volume is stored as `NAME.NUMBER`, and its owner still calls it `NAME`.

| state    | meaning                                                                            |
|----------|------------------------------------------------------------------------------------|
| new      | no instance has run on it, so any node may create its directory                    |
| ready    | it is on `node`; an instance fails if the directory is missing                     |
| locked   | a transfer needs it unchanged, so no instance may start                            |
| removing | the node deletes the directory; the record goes then, or when the node is removed  |
"""

from __future__ import annotations

import re
from typing import Annotated, ClassVar

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import OWN_NAMES_SINCE, VOLUMES_SINCE
from raftos.state.command import Answers, Command, Query, described
from raftos.state.domains.access import MAX_PRINCIPAL_BYTES, OriginField
from raftos.state.limits import check_name, shown

VOLUMES = "volumes.count"
MAX_VOLUMES = 1_000
MAX_VOLUMES_PER_SERVICE = 8

VolumeName = Annotated[str, described("The volume's name.", minLength=1, maxLength=83, examples=["data"])]


def check_volume_name(name: str) -> None:
    if not re.fullmatch("[a-z0-9][a-z0-9-]{0,62}", name):
        raise InvalidInput(
            f"{shown(name)} is not a valid volume name; use up to 63 lower-case letters, digits and hyphens"
        )


def check_volume_reference(name: str) -> None:
    """Validate a volume's name, which may end in `.NUMBER`. Raises InvalidInput."""
    check_volume_name(re.sub(r"\.[0-9]{1,19}\Z", "", name))


def volume_variable(name: str) -> str:
    """The environment variable that has the path of a volume."""
    return f"RAFTOS_VOLUME_{name.upper().replace('-', '_')}"


class RemoveVolume(Command, frozen=True, tag="volumes.remove"):
    """Delete a volume and its data. Rejected with `conflict` while a service uses it."""

    since: ClassVar[int] = VOLUMES_SINCE

    name: VolumeName
    origin: OriginField = msgspec.UNSET

    def value_level(self) -> int:
        return OWN_NAMES_SINCE if "." in self.name else VOLUMES_SINCE

    def validate(self) -> None:
        check_volume_reference(self.name)


class ChownVolume(Command, frozen=True, tag="volumes.chown"):
    """Give a volume to another principal. Rejected with `conflict` while another owner's service uses it."""

    since: ClassVar[int] = VOLUMES_SINCE

    name: VolumeName
    principal: Annotated[str, described("A user name, `user:NAME`, `token:ID` or `cluster`.", minLength=1)]

    def value_level(self) -> int:
        return OWN_NAMES_SINCE if "." in self.name else VOLUMES_SINCE

    def validate(self) -> None:
        check_volume_reference(self.name)
        check_name("principal", self.principal, MAX_PRINCIPAL_BYTES)


class ForgetVolume(Command, frozen=True, tag="volumes.forget"):
    """Finish a removal, once the directory is deleted or its node has left the cluster."""

    since: ClassVar[int] = VOLUMES_SINCE
    internal: ClassVar[bool] = True

    name: VolumeName
    directory: Annotated[str, described("The directory that the leader saw.")]


class ListVolumes(Query, frozen=True, tag="volumes.list"):
    """All volumes, by name. A caller with a restricting policy gets only its own."""

    min_level: ClassVar[int] = VOLUMES_SINCE


class Volume(msgspec.Struct, frozen=True):
    """A volume."""

    name: str
    state: Annotated[str, described("new, ready, locked or removing.")]
    node: Annotated[str, described("Empty until an instance is placed.")]
    service: Annotated[str, described("The service that uses it, if any.")]
    owner: str
    principal: str
    principal_number: int
    directory: Annotated[str, described("Its name in the node's directory of volumes; never reused.")]
    created_ms: int

    @property
    def short_name(self) -> str:
        """The name by which its owner calls it, without `.NUMBER`."""
        return self.name.partition(".")[0]


class Volumes(msgspec.Struct, frozen=True):
    items: list[Volume]


ANSWERS: Answers = {RemoveVolume: Volume, ChownVolume: Volume, ForgetVolume: Volume, ListVolumes: Volumes}
