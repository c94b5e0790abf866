"""Turns the verdicts on single names into the changes to each side. No I/O.

A folder is deleted only with all its entries, and an entry is replaced by one of another kind only after it
has been deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from raftos.client.files.attributes import FAT_RESOLUTION_NS, RESOLUTION_NS, is_outdated
from raftos.client.files.dir_sync.comparison import Comparison
from raftos.client.files.dir_sync.decision import ABSENT, UNSEEN, Seen, decide, one_sided, side_with_old_mode
from raftos.client.files.dir_sync.listing import Listing
from raftos.client.files.dir_sync.types import Action, Change, Side
from raftos.client.files.trees import Tree, is_within, lineage


class Work:
    """The changes to one side, `target`. `key` gives the form in which that side compares names."""

    def __init__(self, side: Side, source: Tree, target: Tree, key: Callable[[str], str]) -> None:
        self.side: Side = side
        self.source = source
        self.target = target
        self.key = key
        self.send: list[str] = []
        self.delete: list[str] = []
        self.update: list[str] = []
        """Entries that get only another mode or time."""

    def obstructed(self, obstacles: list[str]) -> set[str]:
        """Return the entries to send that are at or below these entries of the target."""
        keys = set(map(self.key, obstacles))
        return {name for name in self.send if keys and is_within(self.key(name), keys)}

    def new_target_modes(self, seen: Mapping[str, Seen]) -> dict[str, int]:
        """Return the modes that only the target has changed, of the files that are to be replaced."""
        modes = {}
        for name in self.target.nodes.keys() & self.send:
            source = self.source.nodes[name]
            target = self.target.nodes[name]
            if any(each.is_folder or each.is_link for each in (source, target)):
                continue
            former = seen.get(name, UNSEEN).mode
            mode = target.attributes.mode
            if (
                former is not None
                and source.attributes.mode == former
                and mode is not None
                and mode != former
            ):
                modes[name] = mode
        return modes

    def drop(self, names: set[str]) -> None:
        self.send = [name for name in self.send if name not in names]

    def changes(self) -> list[Change]:
        def change(action: Action, name: str) -> Change:
            if (self.target if action == "delete" else self.source).nodes[name].is_folder:
                return Change("create" if action == "send" else action, f"{name[1:] or '.'}/", self.side)
            return Change(action, name[1:], self.side)

        groups: dict[Action, list[str]] = {"delete": self.delete, "send": self.send, "update": self.update}
        return [change(action, name) for action, names in groups.items() for name in sorted(names)]


class Plan:
    """What a sync has to do. If there are `conflicts`, rename their local entries and plan again."""

    def __init__(self, listing: Listing, comparison: Comparison) -> None:
        self._listing = listing
        self._comparison = comparison
        self._options = listing.options
        self._deletes = listing.options.delete or listing.options.both
        self.up = Work("stored", listing.local, listing.stored, str)
        self.down = Work("local", listing.stored, listing.local, listing.local_key)
        self.works = {"up": [self.up], "down": [self.down], "both": [self.up, self.down]}[
            listing.options.direction
        ]
        self.same: list[str] = []
        self.forgotten: list[str] = []
        """Recorded names that neither side has any longer."""
        self.spared: dict[str, Seen] = {}
        """The new record of entries that left one side while a sync did not carry their deletion."""
        self.conflicts: list[str] = []
        self.kept: list[str] = []
        """Entries that changed in the destination of a one-way sync."""
        self.newer = 0
        self.over_limit = 0
        self._decide_all()
        if listing.options.both:
            self._spare_unlisted(self.up)
            self._spare_unlisted(self.down)
        self._spare_folders(self.up, self.down)
        self._spare_folders(self.down, self.up)
        for work in self.works:
            work.drop(work.obstructed(self.kept))

    def _decide_all(self) -> None:
        local = self._comparison.local
        stored = self._comparison.stored
        seen = self._comparison.seen
        direction = self._options.direction
        untouchable = self._listing.untouchable()
        unlisted = self._listing.unlisted()
        others = {name for names in (stored, seen) for name in names if name not in local}
        for name in sorted([*local, *others]):
            if untouchable and is_within(name, untouchable):
                continue
            if self._options.update and self._is_newer(name):
                self.newer += 1
                continue
            match decide(
                direction, seen.get(name, UNSEEN), local.get(name, ABSENT), stored.get(name, ABSENT)
            ):
                case "same" if name in local:
                    self._add_same(name)
                case "same" if not is_within(name, unlisted):
                    self.forgotten.append(name)
                case "upload":
                    self._add_transfer(self.up, name)
                case "download":
                    self._add_transfer(self.down, name)
                case "delete_stored":
                    self._add_deletion(self.up, name)
                case "delete_local":
                    self._add_deletion(self.down, name)
                case "conflict":
                    self.conflicts.append(name)
                case "keep" if self._deletes or name in self.works[0].source.nodes:
                    self.kept.append(name)

    def _spare_unlisted(self, work: Work) -> None:
        """Forget that both sides had an excluded entry which the source has dropped, as to free space."""
        source = work.source
        dropped = work.target.protected - work.target.nodes.keys() - source.protected - source.nodes.keys()
        for name, seen in self._comparison.seen.items() if dropped else ():
            if seen.is_common and name not in source.nodes and is_within(name, dropped):
                self.spared[name] = one_sided(seen, work.side)

    def _is_newer(self, name: str) -> bool:
        """Whether a file is newer in the destination than in the source."""
        [work] = self.works
        source = work.source.nodes.get(name)
        if source is None or source.is_folder or not work.target.has(name, source):
            return False
        return work.target.nodes[name].mtime_ns - source.mtime_ns >= RESOLUTION_NS

    def _add_same(self, name: str) -> None:
        self.same.append(name)
        local = self._listing.local.nodes[name].attributes
        stored = self._listing.stored.nodes[name].attributes
        if local == stored:
            return
        if not self._options.both:
            [work] = self.works
            resolution_ns = RESOLUTION_NS if self._listing.disk_of(name).keeps_modes else FAT_RESOLUTION_NS
            if is_outdated(
                work.target.nodes[name].attributes, work.source.nodes[name].attributes, resolution_ns
            ):
                work.update.append(name)
        elif name:  # Each user decides who may enter their own directory.
            side = side_with_old_mode(self._comparison.seen.get(name, UNSEEN), local.mode, stored.mode)
            if side is not None:
                (self.up if side == "stored" else self.down).update.append(name)

    def _add_transfer(self, work: Work, name: str) -> None:
        work.send.append(name)
        if self._deletes and name in work.target.nodes and not work.target.has(name, work.source.nodes[name]):
            work.delete.append(name)

    def _add_deletion(self, work: Work, name: str) -> None:
        seen = self._comparison.seen.get(name, UNSEEN)
        if self._deletes:
            work.delete.append(name)
        elif seen.is_common:
            self.spared[name] = one_sided(seen, work.side)

    def _spare_folders(self, work: Work, reverse: Work) -> None:
        """Delete no folder that keeps an entry. Create it again on the other side, if that gets the entry."""
        nodes = work.target.nodes
        if not any(nodes[name].is_folder for name in work.delete):
            return
        staying = nodes.keys() - work.delete | work.target.protected | work.target.vanished
        occupied = {each for name in staying for each in lineage(name)}
        needed = {each for name in reverse.send for each in lineage(name)}
        for name in occupied.intersection(work.delete):
            if name in work.source.nodes:  # A file was to replace it.
                (self.conflicts if self._options.both else self.kept).append(name)
            elif name in needed:
                reverse.send.append(name)
        work.delete = [name for name in work.delete if name not in occupied]
        reverse.send.sort()

    def limit_deletions(self, max_delete: int) -> None:
        """Drop the deletions beyond the limit, and skip the transfers that need them."""
        for work in self.works:
            deepest_first = sorted(work.delete, reverse=True)
            work.delete = deepest_first[:max_delete]
            spared = deepest_first[max_delete:]
            max_delete -= len(work.delete)
            self.over_limit += len(spared)
            obstructed = work.obstructed(spared)
            work.drop(obstructed)
            for name in sorted(obstructed):
                work.source.skipped[name] = "the limit on deletions leaves another entry in its way"
