"""Gives the local versions of conflicting entries the names of conflict copies, which then count as new."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from raftos.client.files.conflict_names import conflict_name
from raftos.client.files.dir_sync.comparison import Comparison
from raftos.client.files.dir_sync.types import ConflictCopy
from raftos.client.files.trees import is_within, lineage


def name_copies(names: Iterable[str]) -> list[ConflictCopy]:
    """Choose the names of the copies, with each parent before its entries."""
    copies = []
    for name in sorted(names):
        folder, _, base = name.rpartition("/")
        copies.append(ConflictCopy(name[1:], f"{folder}/{conflict_name(base)}"[1:]))
    return copies


def rename_to_copies(compared: Comparison, planned: Collection[ConflictCopy]) -> list[ConflictCopy]:
    """Rename entries on the disk and in the listing, and return those renamed. Skips the others. Blocks."""
    listing = compared.listing
    local = listing.local
    renamed: dict[str, ConflictCopy] = {}
    for conflict in planned:
        name = f"/{conflict.path}"
        if is_within(name, renamed):
            continue
        if name in local.protected:  # Under another name, a pattern may no longer exclude them.
            local.skip(name, "both sides changed it, and it has excluded or skipped entries; move it away")
            continue
        try:
            if not listing.options.dry_run:
                listing.local_path(name).rename(listing.local_path(f"/{conflict.copy}"))
        except OSError as error:
            local.skip(name, f"both sides changed it, and it cannot be renamed: {error.strerror}")
        else:
            renamed[name] = conflict
    for name in list(local.nodes):
        for top in renamed.keys() & lineage(name):
            moved = f"/{renamed[top].copy}{name.removeprefix(top)}"
            local.nodes[moved] = local.nodes.pop(name)
            compared.local[moved] = compared.local.pop(name)
            listing.originals[moved] = name
    return list(renamed.values())
