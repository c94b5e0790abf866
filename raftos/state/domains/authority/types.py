"""The record of rotations, and its commands. Secrets appear only by their ids (`keys.secret_id`)."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from raftos.levels import AUTHORITY_LINKS_SINCE
from raftos.state.command import Answers, Command, described
from raftos.state.limits import check_count

CHANGES = "authority.changes"
"""The tally of changes to the record."""
RETIRED_REVISION = "authority.retired_revision"
"""The tally with the revision of the last retirement, or 0 if unknown. No later token names a retired CA."""


class AuthorityLink(msgspec.Struct, frozen=True):
    """One CA's signature of its successor. The certificates are PEM."""

    old_id: str
    new_id: str
    old_root: str
    new_root: str
    certificate: str


class RotationRecord(msgspec.Struct, frozen=True, kw_only=True):
    current: str = ""
    """The secret that was last the only one. Empty until a leader has reported it."""
    incoming: str = ""
    """The new secret of the rotation in progress."""
    is_incoming_used: bool = False
    """Whether a member has had it first, so that tokens may name its CA."""
    pending: tuple[AuthorityLink, ...] = ()
    """The links between these two. The one back to `current` is published only if the rotation is undone."""
    reports: dict[str, tuple[str, ...]] = {}
    """The members' secrets during a rotation, the first one first. The other members have only `current`."""
    retired: tuple[str, ...] = ()
    links: tuple[AuthorityLink, ...] = ()
    """The links from retired CAs, the oldest first."""
    replaced: str = ""
    """The secret that gave way without a rotation, as in a restore, until it is linked."""
    is_new_cluster: bool | msgspec.UnsetType = msgspec.UNSET
    """True from a cluster's creation until the first report."""

    @property
    def has_started(self) -> bool:
        """False in an upgraded cluster until it has had a single secret."""
        return bool(self.current or self.is_new_cluster)

    @property
    def is_rotating(self) -> bool:
        """True until every member has confirmed that it has only the current secret."""
        return bool(self.reports)

    @property
    def published_links(self) -> tuple[AuthorityLink, ...]:
        if not self.is_incoming_used:
            return self.links
        forward = [link for link in self.pending if link.old_id == self.current]
        return (*self.links, *forward)

    @property
    def has_displaced_link(self) -> bool:
        """Whether the last retired CA's link has replaced an earlier one in handshakes, as after an undo."""
        linked_ids = [link.old_id for link in self.links if link.new_id == self.current]
        return len(linked_ids) > 1 and linked_ids[-1] == self.retired[-1]

    def knows(self, secret_ids: tuple[str, ...]) -> bool:
        """Whether the current or the incoming secret is among these."""
        return self.current in secret_ids or self.incoming in secret_ids


class ReportSecrets(Command, frozen=True, tag="authority.report"):
    """Record which cluster secrets a member has."""

    since: ClassVar[int] = AUTHORITY_LINKS_SINCE
    internal: ClassVar[bool] = True

    member: Annotated[str, described("The member's id.")]
    secret_ids: Annotated[tuple[str, ...], described("The one that it uses comes first.")]
    links: Annotated[tuple[AuthorityLink, ...], described("Between their CAs, in both directions.")] = ()

    def validate(self) -> None:
        check_count("secrets", len(self.secret_ids), 1, 2)


class AddLink(Command, frozen=True, tag="authority.link"):
    """Link the CA of a former secret to the current one, and retire that secret."""

    since: ClassVar[int] = AUTHORITY_LINKS_SINCE
    internal: ClassVar[bool] = True

    link: Annotated[AuthorityLink, described("Its new CA must be the current one.")]


class DropLinks(Command, frozen=True, tag="authority.drop_links"):
    """Delete the links from retired CAs. Clients that know only such a CA can then no longer connect."""

    since: ClassVar[int] = AUTHORITY_LINKS_SINCE


class RotationRecorded(msgspec.Struct, frozen=True):
    """The result of a member's command on the record."""


class DroppedLinks(msgspec.Struct, frozen=True):
    """The number of links that were deleted."""

    dropped: int


ANSWERS: Answers = {ReportSecrets: RotationRecorded, AddLink: RotationRecorded, DropLinks: DroppedLinks}
