"""Moves a member's chunks to other members before it is removed.

Its store is marked as leaving, so that the planner gives its groups to others; they fetch what they lack,
from it too as long as it answers. It may go once it holds no group any more and nobody lacks anything.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from typing import Any

from raftos.errors import Moving, RaftosError
from raftos.member.member import Member
from raftos.rpc.base import MEMBER
from raftos.rpc.chunks import StoreReport
from raftos.state.command import Query
from raftos.state.domains import files
from raftos.state.domains.files.queries import any_chunk

LOOK_S = 0.5


def left(member_id: str, groups: Sequence[files.GroupHolders], stores: Mapping[str, StoreReport]) -> str:
    """Why a member may not go yet, as the end of a sentence; empty once it may."""
    held = sum(member_id in group.holders for group in groups)
    if held:
        return f"{held} of its placement groups have no other replica yet"
    # Who is busy with copying may not answer in time: that does not mean that it lacks nothing.
    unsure = sum(2 * len(stores.keys() & group.holders) <= len(group.holders) for group in groups)
    if unsure:
        return f"too few replicas of {unsure} placement groups have reported their missing chunks"
    newest = max((group.revision for group in groups), default=0)
    others = [store for each, store in stores.items() if each != member_id]
    if any(store.revision < newest for store in others):
        return "other members have not checked for missing chunks yet"
    lacking = sum(sum(store.lacking.values()) for store in others)
    return f"{lacking} chunks are still to be copied" if lacking else ""


async def empty(member: Member, member_id: str, name: str, deadline: float) -> None:
    """Wait until nobody needs what a member keeps. Raises Moving at the deadline, Unavailable."""
    stores: files.Keepers = await _ask(member, files.Stores(), deadline)
    store = next((each for each in stores.items if each.member == member_id), None)
    _, has_chunks = await member.read_at_once(any_chunk)  # Also of an upload that is no file yet.
    if store is None or len(stores.items) == 1 or not has_chunks:
        return
    if not store.leaving:
        leaving = files.Enroll(store.member, store.zone, store.capacity_bytes, leaving=True)
        await member.submit_own(leaving, deadline)
    while True:
        groups: files.AllGroups = await _ask(member, files.Groups(), deadline)
        reports = {each: report.store for each, report in (await member.reports()).items() if report.store}
        why = left(member_id, groups.items, reports)
        if not why:
            return
        if deadline - time.monotonic() < 2 * LOOK_S:
            raise Moving(
                f"{name} still has files: {why}. Copying continues, so retry later; --force abandons the "
                "files, and restarting the member cancels its removal"
            )
        await asyncio.sleep(LOOK_S)


async def _ask(member: Member, query: Query, deadline: float) -> Any:
    [answer] = await member.query(MEMBER, [query], "linearizable", deadline)
    if isinstance(answer, RaftosError):
        raise answer
    return answer
