"""Serves `fs fsck --deep`: reads every replica on a live member, a few seconds' worth per request.

Replicas are read as a download reads them. Members of every version verify what they send, and start to
repair what is damaged.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from raftos.errors import InvalidInput, RaftosError, Unavailable
from raftos.files.groups import Groups
from raftos.files.peers import Peers
from raftos.rpc import chunks as verbs
from raftos.rpc.base import Identity
from raftos.state.domains import files, members
from raftos.state.limits import check_number

STEP_S = 2.0
PAGE = 16
"""Chunks verified between deadline checks: up to 64 MiB from each member."""


class Verifier:
    def __init__(self, groups: Groups, peers: Peers) -> None:
        self._groups = groups
        self._peers = peers
        self.served = (verbs.VERIFY.by(self._verify),)

    async def _verify(self, request: verbs.VerifyFiles, _who: Identity, deadline: float) -> verbs.Verified:
        """Read the replicas that follow the cursor for a few seconds, and report the damaged ones."""
        now_s = time.monotonic()
        until_s = now_s + min(STEP_S, (deadline - now_s) / 4)
        group, revision, name = _parse_cursor(request.after)
        known: members.Members = await self._groups.ask(members.List(), fresh=True)
        live = {each.id: each.name for each in known.items if each.state == "alive"}
        placed: set[str] = set()
        left = sorted(each for each in await self._groups.in_use() if each >= group)
        damaged: dict[bytes, list[str]] = {}
        replicas = 0
        while left:
            if left[0] != group:
                group = left[0]
                revision = 0
                name = b""
            page = (await self._groups.ask(files.Chunks(group, revision, name, PAGE))).items
            assigned = (await self._groups.of(group)).holders
            placed.update(assigned)
            holders = [each for each in assigned if each in live]
            results = await asyncio.gather(*(self._read(each, live[each], page) for each in holders))
            # A member that has just handed the group over may delete its chunks at any moment.
            staying = (await self._groups.of(group)).holders
            for holder, (count, unreadable) in zip(holders, results, strict=True):
                replicas += count
                for each in unreadable if holder in staying else ():
                    damaged.setdefault(each, []).append(live[holder])
            if page:
                revision = page[-1].revision
                name = page[-1].hash
            if len(page) < PAGE:
                del left[0]
            if page and time.monotonic() >= until_s:
                break
        versions = await self._groups.versions_with(set(damaged))
        affected = [
            verbs.DamagedReplica(version.path, version.version, member)
            for version in versions[: verbs.MAX_LOST]
            for member in sorted({member for chunk in version.chunks for member in damaged[chunk]})
        ]
        count = sum(len(damaged[chunk]) for chunk in {chunk for each in versions for chunk in each.chunks})
        skipped = [each.name for each in known.items if each.id in placed and each.id not in live]
        following = f"{group}:{revision}:{name.hex()}" if left else None
        return verbs.Verified(replicas, count, affected, skipped, following)

    async def _read(
        self, member: str, member_name: str, page: Sequence[files.StoredChunk]
    ) -> tuple[int, list[bytes]]:
        """Return how many of the chunks a member stores, and the damaged ones. Raises Unavailable."""
        try:
            stored = await self._peers.on_disk(member, [each.hash for each in page])
            sizes = {each.hash: each.size_bytes for each in page if each.hash in stored}
            damaged = await self._peers.unreadable(member, sizes)
        except RaftosError as error:
            raise Unavailable(f"{member_name} cannot verify its chunks: {error.message}") from error
        return len(stored), damaged


def _parse_cursor(after: str) -> tuple[int, int, bytes]:
    """Split a cursor into placement group, revision and chunk hash. Raises InvalidInput."""
    try:
        group, revision, name = (after or "0:0:").split(":")
        position = int(group), int(revision), bytes.fromhex(name)
    except ValueError:
        raise InvalidInput("`after` must be the `next` of the previous response") from None
    check_number("the revision in `after`", position[1], 0)
    return position
