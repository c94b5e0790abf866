"""Decides which differences are a user's changes. No I/O.

**A difference on a side that is not the recorded one is nobody's change.** `find_doubts` names the parts of
each side that are not the recorded ones, and `distrust` applies the rule, for every direction. The `require_`
functions reject a sync that would otherwise have to guess. They raise InvalidInput, before anything changes.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import Enum
from typing import NamedTuple

import msgspec

from raftos.client.files.dir_sync.comparison import Comparison
from raftos.client.files.dir_sync.decision import ABSENT, UNSEEN, Seen, one_sided
from raftos.client.files.dir_sync.disks import top_of
from raftos.client.files.dir_sync.listing import Listing
from raftos.client.files.dir_sync.place import Place, replaced_tops
from raftos.client.files.dir_sync.plan import Plan
from raftos.client.files.dir_sync.types import Side
from raftos.client.files.excludes import SYNC_FOLDER
from raftos.client.files.trees import Tree, is_within
from raftos.errors import InvalidInput

HIDDEN = "your grants do not show it, so the local copy stays"
_CHECK = "so nothing was changed; check the path, and that its disk is mounted"
_MERGE = "--force once to merge both sides"


class Cause(Enum):
    """Why a side is not the recorded one. The value explains it to the user."""

    HISTORY = "the last sync was with another cluster, or this one has been restored or recovered"
    COPY = "the directory is not the one of the last sync"
    RECORD = "the record of the last sync is missing or damaged"
    REPLACED = "the source has been replaced since the last sync"
    """The only cause after which a one-way sync still mirrors its source, which is often built again."""


class Doubt(NamedTuple):
    """One side is not the recorded one, below `top`."""

    side: Side
    top: str
    cause: Cause


def find_doubts(former: Place, place: Place | None, history: int | None) -> list[Doubt]:
    """Compare the recorded place with the present one, which is None if the directory is missing."""
    doubts = []
    if None not in {former.history, history} and former.history != history:
        doubts.append(Doubt("stored", "", Cause.HISTORY))
    if place is None:
        return [*doubts, Doubt("local", "", Cause.REPLACED)]
    if former.folder not in {None, place.folder}:
        doubts.append(Doubt("stored", "", Cause.REPLACED))
    for top in sorted(replaced_tops(former, place)):
        is_copy = not top and place.is_marked  # No build brings a marker along.
        doubts.append(Doubt("local", top, Cause.COPY if is_copy else Cause.REPLACED))
    return doubts


def find_emptied_disks(listing: Listing, recorded: Mapping[str, Seen], place: Place) -> list[Doubt]:
    """Doubt each unmarked FAT disk inside that has lost all its files, because it has no other identity."""
    doubts = []
    for top, disk in listing.disks.items():
        if top and not (disk.keeps_modes or top in place.generations):
            files = [name for name, seen in recorded.items() if seen.is_common_file and _is_below(name, top)]
            if files and not any(name in listing.local.nodes for name in files):
                doubts.append(Doubt("local", top, Cause.REPLACED))
    return doubts


def unconfirmed_disks(former: Place, place: Place, doubts: Collection[Doubt]) -> dict[str, str]:
    """Return the disks that have left, and that are not back, by their tops."""
    left = {doubt.top for doubt in doubts if doubt.side == "local"}
    if former.disk_at("") == place.disk_at(""):
        left.discard("")
    disks = {top: former.disk_at(top) for top in left}
    for top, disk in former.unconfirmed.items():
        if disk == place.disk_at(top) != former.disk_at(top):
            disks.pop(top, None)
        else:
            disks[top] = disk
    return disks


def distrust(
    compared: Comparison, recorded: Mapping[str, Seen], doubts: Collection[Doubt]
) -> dict[str, Cause]:
    """Keep the differences on a side that is not the recorded one from counting as changes.

    What grants may hide is skipped. Other entries lose their record, so that the sync neither deletes nor
    replaces them on the other side; they are returned. A two-way sync that would have to merge them raises
    InvalidInput instead, unless it is forced.
    """
    listing = compared.listing
    options = listing.options
    hidden = _skip_hidden(listing, compared.seen)
    if options.both and options.force:
        compared.seen.update({name: UNSEEN for name in compared.seen if not is_within(name, hidden)})
        return {}
    forgotten = {}
    unlisted = listing.unlisted()
    for doubt in doubts:
        is_local = doubt.side == "local"
        here = compared.local if is_local else compared.stored
        there = compared.stored if is_local else compared.local
        is_mirrored = doubt.cause is Cause.REPLACED and options.direction == ("up" if is_local else "down")
        for name, seen in compared.seen.items():
            if not _is_below(name, doubt.top):
                continue
            found = here.get(name, ABSENT)
            if found == (seen.local if is_local else seen.stored):
                if found and options.both:  # Its mode then counts as unchanged, whatever it is.
                    mode = listing.tree_of(doubt.side).nodes[name].attributes.mode
                    compared.seen[name] = msgspec.structs.replace(seen, mode=mode)
                continue
            differs = seen.is_common_file and there.get(name, found) != found
            if options.both and differs and not is_within(name, unlisted):
                raise _needs_merge(listing, doubt)
            if is_mirrored and not (is_local and recorded.get(name, UNSEEN).is_downloaded):
                compared.seen[name] = one_sided(seen, "stored" if is_local else "local")
            else:
                compared.seen[name] = UNSEEN
                forgotten[name] = doubt.cause
    return forgotten


def _skip_hidden(listing: Listing, seen: Mapping[str, Seen]) -> set[str]:
    """Skip the local entries that a filtered folder may have without showing them, and return them."""
    options = listing.options
    stored = listing.stored
    if not stored.filtered or options.direction == "up":
        return set()
    absent = listing.local.nodes.keys() - stored.nodes.keys()
    hidden = {name for name in absent if name.rpartition("/")[0] in stored.filtered}
    if options.both or not options.delete:  # The others are new.
        hidden = {name for name in hidden if seen.get(name, UNSEEN).stored}
    for name in sorted(hidden):
        stored.skip(name, HIDDEN)
    return hidden


def _needs_merge(listing: Listing, doubt: Doubt) -> InvalidInput:
    if doubt.cause is Cause.HISTORY:
        return InvalidInput(f"{doubt.cause.value}, so nothing was changed; add {_MERGE}")
    path = listing.path_of(doubt.side, doubt.top)
    return InvalidInput(
        f"{path!r} has been replaced since the last sync, and has other files, {_CHECK}. Add {_MERGE}"
    )


def require_first_sync(listing: Listing, lost: Cause | None) -> None:
    """Reject a two-way sync whose record exists, but belongs to another cluster or directory."""
    if lost is None or not listing.options.both or listing.options.force:
        return
    if lost is Cause.HISTORY:
        raise _needs_merge(listing, Doubt("stored", "", lost))
    state = f"without its {SYNC_FOLDER}" if has_files(listing.local) else "empty"
    if not listing.local.nodes:
        state = "missing"
    raise InvalidInput(
        f"{listing.path_of('local', '')!r} was synced before and is now {state}, {_CHECK}. Add {_MERGE}"
    )


def require_files(compared: Comparison, *, has_other_files: bool) -> None:
    """Reject a two-way sync if a side has lost all its files. `has_other_files`: out of scope."""
    listing = compared.listing
    seen = compared.seen
    sides: dict[Side, Tree] = {"local": listing.stored, "stored": listing.local}
    for side, other in sides.items():
        tree = listing.tree_of(side)
        if has_other_files or tree.filtered or has_files(tree):
            continue
        at_risk = other.nodes if tree.nodes else seen
        if any(seen.get(name, UNSEEN).is_common_file for name in at_risk):
            raise InvalidInput(
                f"{listing.path_of(side, '')!r} had files at the last sync and is now "
                f"{'empty' if tree.nodes else 'missing'}, {_CHECK}. Add --force once to copy the files back, "
                "or delete them on the other side too"
            )


def require_source(
    listing: Listing, plan: Plan, unconfirmed: Collection[str], *, has_other_files: bool
) -> None:
    """Reject the deletions of a one-way sync whose source is empty, or on another disk than before."""
    [work] = plan.works
    side: Side = "stored" if listing.options.down else "local"
    count = len(work.delete + plan.kept)
    if count and not (has_other_files or has_files(work.source)):
        raise InvalidInput(
            f"the source {listing.path_of(side, '')!r} has no files, {_CHECK}. To empty the destination, add "
            f"--max-delete {count}"
        )
    for name in plan.up.delete:
        top = top_of(name.rpartition("/")[0], unconfirmed)
        if top in unconfirmed:
            raise InvalidInput(
                f"{listing.path_of(side, top)!r} is on another disk than at the last sync, {_CHECK}. "
                f"To delete anyway, add --max-delete {len(work.delete)}"
            )


def has_files(tree: Tree) -> bool:
    return not all(entry.is_folder for entry in tree.nodes.values())


def _is_below(name: str, top: str) -> bool:
    return name.startswith(f"{top}/")
