"""Decides what a sync does with one name, from its record and its two fingerprints. No I/O.

A **fingerprint** is a text that stands for an entry's contents. Equal fingerprints mean equal contents.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from raftos.client.files.dir_sync.types import Direction, Side

ABSENT = ""
FOLDER = "/"
UNKNOWN = "?"
"""Equals no entry's fingerprint, so the entry counts as changed."""
NO_MODE = -1
"""Equals no entry's mode, so the local one counts as changed."""
PROVISIONAL_BITS = 0o722
"""The mode bits of a local directory that a running sync, or a usual umask, changes for a while."""

Verdict = Literal["same", "upload", "download", "delete_stored", "delete_local", "conflict", "keep"]


class Seen(msgspec.Struct, frozen=True, gc=False):
    """A name's fingerprints and local mode when it was last synced.

    With only one fingerprint, a one-way sync has accepted that entry as its own to replace or delete.
    `changing` is the side that a sync was about to change to `intended` and `intended_mode`.
    `replaced` is the version or stamp of the file that was there.
    `is_downloaded` says that the entry has work from the cluster, and lasts until a forced upload.
    """

    local: str = ABSENT
    stored: str = ABSENT
    mode: int | None = None
    changing: Side | None = None
    intended: str = ABSENT
    intended_mode: int | None = None
    replaced: str = ""
    is_downloaded: bool = False

    @property
    def is_common(self) -> bool:
        """Whether both sides had the entry."""
        return bool(self.local and self.stored)

    @property
    def is_common_file(self) -> bool:
        return self.is_common and self.stored != FOLDER


UNSEEN = Seen()


def decide(direction: Direction, seen: Seen, local: str, stored: str) -> Verdict:
    """Return what to do with a name. `keep` leaves a change in the destination of a one-way sync."""
    if local == stored or (seen.is_common and local == seen.local and stored == seen.stored):
        return "same"
    if direction == "up":
        if stored not in {ABSENT, FOLDER, seen.stored}:
            return "keep"
        return "upload" if local else "delete_stored"
    if direction == "down":
        if local not in {ABSENT, FOLDER, seen.local}:
            return "keep"
        return "download" if stored else "delete_local"
    base = seen if seen.is_common else UNSEEN
    if stored == base.stored:
        return "upload" if local else "delete_stored"
    if local == base.local:
        return "download" if stored else "delete_local"
    if local and stored:
        return "conflict"
    return "upload" if local else "download"


def accept_destination(direction: Direction, seen: Seen, local: str, stored: str) -> Seen:
    """Return the record with which a first or forced one-way sync may replace the destination's entry."""
    if direction == "up":
        return seen if stored == seen.stored else Seen(stored=stored)
    return seen if local == seen.local else Seen(local=local)


def resolve_intent(
    seen: Seen, found: str, stamp: str | None = None, *, mode: int | None = None, version: str = ""
) -> Seen:
    """Return the record after an interrupted change, given the entry on the side that it changed.

    If that is neither the old nor the intended entry, the change may have happened before another one, such
    as a restore of the old contents. Both sides then count as changed, which loses neither.
    """
    if seen.intended in {found, stamp}:
        return Seen(found, found, _mode_after_intent(seen, mode))
    former = seen.local if seen.changing == "local" else seen.stored
    if (found == former and version == seen.replaced) or not seen.is_common:
        return Seen(seen.local, seen.stored, seen.mode)
    return Seen(UNKNOWN, UNKNOWN)


def _mode_after_intent(seen: Seen, found: int | None) -> int | None:
    """Return the mode to record. A folder gets its mode last, so the next sync may still have to set it."""
    if seen.intended != FOLDER or seen.intended_mode is None:
        return seen.intended_mode
    if found is None:
        return NO_MODE
    is_provisional = seen.changing == "local" and not (found ^ seen.intended_mode) & ~PROVISIONAL_BITS
    return found if is_provisional else seen.intended_mode


def one_sided(seen: Seen, side: Side) -> Seen:
    """Return the record of an entry that stays on only one side, so that a two-way sync will copy it back."""
    return Seen(stored=seen.stored) if side == "stored" else Seen(local=seen.local)


def side_with_old_mode(seen: Seen, local: int | None, stored: int | None) -> Side | None:
    """Return the side that takes the other's mode in a two-way sync. The cluster's wins if both changed."""
    if local is None or local == stored:
        return None
    if seen.mode not in {None, local} and stored in {None, seen.mode}:
        return "stored"
    return None if stored is None else "local"
