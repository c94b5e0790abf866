"""Serves `fs warm`: has every live replica move a file's chunks to its hot tier."""

from __future__ import annotations

import asyncio
from collections import defaultdict

from raftos.errors import RaftosError, error_for
from raftos.files.download import Downloads
from raftos.files.groups import Groups, checked
from raftos.files.peers import Peers
from raftos.files.tiering import TierWorker
from raftos.rpc import chunks as verbs
from raftos.rpc.base import Identity
from raftos.state.domains import files, members
from raftos.state.limits import check_number

STEP_CHUNKS = 16
"""Chunks per request, so that a slow disk answers within the timeout."""


class Warmer:
    def __init__(self, groups: Groups, peers: Peers, downloads: Downloads, tiers: TierWorker | None) -> None:
        self._groups = groups
        self._peers = peers
        self._downloads = downloads
        self._tiers = tiers
        self.served = (verbs.WARM.by(self._warm_file), verbs.PROMOTE.by(self._promote))

    async def _warm_file(self, wanted: verbs.WarmFile, _who: Identity, _deadline: float) -> verbs.Promoted:
        """Have the live replica nodes move a file's next chunks to their hot tiers."""
        check_number("offset", wanted.offset, 0)
        opened: files.Opened = await self._groups.ask(checked(files.Open(wanted.path)), fresh=True)
        names: defaultdict[str, list[bytes]] = defaultdict(list)
        count = 0
        next_offset = None
        async for place in self._downloads.places(opened, wanted.offset, opened.size_bytes):
            if count == STEP_CHUNKS:
                next_offset = place.at
                break
            count += 1
            for holder in (await self._groups.of(place.group)).holders:
                names[holder].append(place.name)
        known: list[members.Member] = (await self._groups.ask(members.List())).items
        live = [each for each in known if each.id in names and each.state == "alive"]
        moved = await asyncio.gather(*(self._promote_at(each, names[each.id]) for each in live))
        return verbs.Promoted(sum(moved), next_offset)

    async def _promote_at(self, member: members.Member, names: list[bytes]) -> int:
        """Have a member move chunks to its hot tier, and return the bytes moved."""
        try:
            if member.id == self._peers.own_id:
                return await self._promote_here(names)
            return await self._peers.promote(member.id, names)
        except RaftosError as error:
            raise error_for(error.code, f"{member.name}: {error.message}", error.leader) from error

    async def _promote(self, wanted: verbs.PromoteChunks, _who: Identity, _deadline: float) -> verbs.Promoted:
        """Serve another member's request to move chunks to this member's hot tier."""
        verbs.check_hashes(wanted.hashes)
        return verbs.Promoted(await self._promote_here(wanted.hashes))

    async def _promote_here(self, names: list[bytes]) -> int:
        """Move chunks to this member's hot tier, and return the bytes moved."""
        return await self._tiers.warm(names) if self._tiers else 0
