"""Moves a member's chunks to other members before it is removed.

The member's store is marked as leaving, so the planner reassigns its placement groups. The new replicas fetch
their missing chunks, also from the leaving member while it responds. The member can be removed once it has no
groups and no other member is missing chunks.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence

from raftos.errors import Moving
from raftos.member.member import Member
from raftos.rpc.base import MEMBER
from raftos.rpc.chunks import StoreReport
from raftos.state.domains import files
from raftos.state.domains.files.queries import any_chunk

POLL_INTERVAL_S = 0.5


def removal_blocker(
    member_id: str, groups: Sequence[files.GroupHolders], stores: Mapping[str, StoreReport]
) -> str:
    """Return the reason why the member cannot be removed yet, or an empty string if it can."""
    held = sum(member_id in group.holders for group in groups)
    if held:
        return f"{held} of its placement groups have no other replica yet"
    # Count the placement groups in which no majority of replicas has reported: a member that is busy copying
    # may report late, and may still be missing chunks.
    unsure = sum(2 * len(stores.keys() & group.holders) <= len(group.holders) for group in groups)
    if unsure:
        return f"too few replicas of {unsure} placement groups have reported their missing chunks"
    newest = max((group.revision for group in groups), default=0)
    others = [store for each, store in stores.items() if each != member_id]
    if any(store.revision < newest for store in others):
        return "other members have not checked for missing chunks yet"
    missing = sum(sum(store.lacking.values()) for store in others)
    return f"{missing} chunks are still to be copied" if missing else ""


async def drain_store(member: Member, member_id: str, name: str, deadline: float) -> None:
    """Exclude a member from chunk placement, and wait until its chunks are replicated on other members.

    Raises Moving at the deadline, or Unavailable.
    """
    stores: files.Keepers = await member.query_one(MEMBER, files.Stores(), deadline)
    store = next((each for each in stores.items if each.member == member_id), None)
    # Check whether the cluster has any file chunks, including those of unfinished uploads.
    _, has_chunks = await member.read_at_once(any_chunk)
    if store is None or len(stores.items) == 1 or not has_chunks:
        return
    if not store.leaving:
        leaving = files.Enroll(store.member, store.zone, store.capacity_bytes, leaving=True)
        await member.submit_own(leaving, deadline)
    while True:
        groups: files.AllGroups = await member.query_one(MEMBER, files.Groups(), deadline)
        reports = {each: report.store for each, report in (await member.reports()).items() if report.store}
        reason = removal_blocker(member_id, groups.items, reports)
        if not reason:
            return
        if deadline - time.monotonic() < 2 * POLL_INTERVAL_S:
            raise Moving(
                f"{name} still has files: {reason}. Copying continues, so retry later; --force abandons the "
                "files, and restarting the member cancels its removal"
            )
        await asyncio.sleep(POLL_INTERVAL_S)
