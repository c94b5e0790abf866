"""Requests the repair of a running member, and removes the dead voter that a new member has replaced."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable
from contextlib import suppress

import structlog

from raftos.agent.lease_renewer import save_endpoints
from raftos.common.cron import time_text
from raftos.config import Config
from raftos.consensus.journal import Journal
from raftos.consensus.journal.scrub import find_missing
from raftos.errors import REJOIN_ADVICE, RaftosError
from raftos.member.handlers.membership import MembershipService
from raftos.member.handlers.repair_permits import request_permit
from raftos.member.health.alarms import REPAIRED, REPLACED
from raftos.member.member import Member
from raftos.node.repair.record import RepairRecord
from raftos.rpc.base import MEMBER
from raftos.rpc.cluster import CHANGE_S, Alarm, Remove, RequestRepair
from raftos.state.domains import members, volumes

REPORT_S = 7 * 24 * 3600
RETRY_S = 3.0
"""Each request for a repair costs a sync, and a poll of all members."""
REJOIN_MS = 3_600_000
"""A member whose name was removed this shortly before its first start has rejoined, and replaces no other."""

_log = structlog.get_logger(__name__)


class RepairWatcher:
    def __init__(self, member: Member, record: RepairRecord, journal: Journal) -> None:
        self._member = member
        self._record = record
        self._journal = journal
        self._started_s = self._retry_s = time.monotonic()
        self._renewer_peers: list[str] = []
        member.add_warning_source(self._warnings)
        for former in record.data.parent.glob("data.was-*"):
            _log.info("the data from before a rejoin remains until you delete it", folder=str(former))

    def _warnings(self) -> list[Alarm]:
        """Return a warning for each repair or replacement that this member has made in the last week."""
        member = self._member
        contents = self._record.contents
        found = []
        for each in contents.repairs:
            if each.is_done and abs(time.time() - each.at_s) < REPORT_S:
                text = f"it repaired itself at {time_text(1000 * each.at_s)}: {each.reason}"
                found.append(Alarm(REPAIRED, f"{text}; check its disk and memory", member.config.name))
        if contents.replaced and abs(time.time() - contents.joined_s) < REPORT_S:
            name = contents.replaced
            if all(each.name != name for each in member.roster.records().values()):
                listed = member.reads.query_now(volumes.ListVolumes())
                items = () if isinstance(listed, RaftosError) else listed.items
                count = sum(each.node == name and each.state != "removing" for each in items)
                text = f"{member.config.name} replaced it, and it had {count} volume(s)"
                check = "`raftos fs fsck` and `raftos volume ls` show what is missing"
                found.append(Alarm(REPLACED, f"{text}; {REJOIN_ADVICE}. {check}", name))
        return found

    async def step(self) -> None:
        """Request a repair if this member is damaged; else save its peers, and remove a replaced voter."""
        member = self._member
        record = self._record
        if record.is_due.is_set():
            return
        with suppress(OSError):  # The journal's open files accept writes after they were deleted.
            if missing := await find_missing(record.data / "journal", self._journal):
                member.trust.journal_damage = missing
        if damage := member.trust.journal_damage or member.lost:
            if time.monotonic() >= self._retry_s:
                await self._request_repair(damage)
            return
        with suppress(RaftosError):  # The next step retries.
            peers = [each for each in member.roster.endpoints() if each != member.endpoint]
            if member.config.tasks and peers and peers != self._renewer_peers:
                is_saved = await asyncio.to_thread(save_endpoints, record.data / "agent", peers)
                self._renewer_peers = peers if is_saved else []
            if peers != record.contents.peers and member.not_ready() is None:
                record.contents.peers = peers
                await asyncio.to_thread(record.save)
            if record.contents.replaceable and member.config.remove_dead_voters:
                await self._remove_replaced()

    async def _request_repair(self, damage: str) -> None:
        """Get a permit and stop the member for its repair, or record why that is not possible."""
        member = self._member
        record = self._record
        # If a rebuilt state is wrong again, the damage may be in the unverified snapshot that it came from.
        rejoins = bool(member.trust.journal_damage or (record.last and member.witness.is_copy()))
        try:
            if not (obstacle := await asyncio.to_thread(record.obstacle, rejoins=rejoins)):
                permit = await request_permit(member, RequestRepair(member.config.member_id, rejoins))
                await asyncio.to_thread(record.begin, damage.partition(";")[0], permit.role, rejoins=rejoins)
                record.is_due.set()
        except RaftosError as error:
            obstacle = error.message
        member.trust.repair_status = f"It is not being repaired: {obstacle}" if obstacle else ""
        self._retry_s = time.monotonic() + RETRY_S

    async def _remove_replaced(self) -> None:
        """Remove the dead voter that this member has replaced.

        At most one is removed, so that the cluster is never smaller than before this member joined.
        """
        member = self._member
        status = self._member.consensus.status()
        contents = self._record.contents
        await self._keep([each for each in contents.replaceable if each not in status.connected])
        is_early = time.monotonic() - self._started_s < 2 * member.config.down_after_ms / 1000
        if is_early or status.member_id not in status.voters:
            return
        deadline = time.monotonic() + CHANGE_S
        removed = await member.query_one(MEMBER, members.ListRemoved(), deadline)
        status = member.consensus.status()
        records = member.roster.all_records()
        unresponsive = [each for each in contents.replaceable if each in status.voters and each in records]
        if not unresponsive or has_taken_a_place(
            member.config, contents.joined_s, status.removed, removed.items
        ):
            await self._keep([])
        elif [records[each].state for each in unresponsive] == [
            "down"
        ]:  # Of several, one may only be rebooting.
            name = records[unresponsive[0]].name
            contents.replaced = name
            await asyncio.to_thread(self._record.save)
            _log.warning("removing the dead voter that this member replaces", name=name, note=REJOIN_ADVICE)
            await MembershipService(member).remove(Remove(unresponsive[0], force=True), MEMBER, deadline)

    async def _keep(self, replaceable: list[str]) -> None:
        """Save the ids of the members that this one may still replace."""
        if replaceable != self._record.contents.replaceable:
            self._record.contents.replaceable = replaceable
            await asyncio.to_thread(self._record.save)


def has_taken_a_place(
    config: Config, joined_s: int, removed_ids: Collection[str], removed: Iterable[members.RemovedMember]
) -> bool:
    """Return whether a member has been removed since this one joined, or this one has only rejoined."""
    return any(each.id in removed_ids for each in config.voters) or any(
        each.name == config.name and each.removed_ms > 1000 * joined_s - REJOIN_MS for each in removed
    )
