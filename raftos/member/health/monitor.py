"""Collects the members' reports into the cluster status and alarms.

Any member can serve the status. It polls all members concurrently, and lists one that does not respond in
time as `unreachable`, or as `down` once the replicated state says so. Conditions that develop over time are
tracked only by the leader, which polls continuously (`receive`) and shares them in its report.

The leader also compares state hashes (`reports.compare_states`), and sends a verdict to a member whose state
has diverged. The verdict names an index and the majority's hash there, so the member can verify it. Without a
majority it notifies the suspects, which check themselves.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from types import MappingProxyType
from typing import Any, Literal

import msgspec
import structlog

from raftos.config import Config
from raftos.consensus import base
from raftos.consensus.base import Consensus, Handler, Role
from raftos.errors import UNDECODABLE, RaftosError, Unavailable
from raftos.member.health.alarms import LEADERLESS, AlarmInputs, LagTracker, raised, warnings
from raftos.member.health.maintenance import Placement, Poll, blockers, removal_blocker
from raftos.member.health.reports import (
    Reading,
    Report,
    StateComparison,
    Verdict,
    compare_states,
    decode_report,
    encode_verdict,
)
from raftos.rpc.chunks import StoreReport
from raftos.rpc.cluster import Alarm, Blocker, Node, Status
from raftos.state.domains.agents import ENCRYPTED, Agent, DrainStatus
from raftos.state.domains.members import ENCRYPTION_REQUIRED
from raftos.state.machine import Machine
from raftos.state.tally import SCHEDULING

ASK_TIMEOUT_S = 0.3
PROOF_TIMEOUT_S = 2.0
"""The timeout of a poll for a check that cannot pass without a slow member's report."""
REPORT_REQUEST = b"report"
VERDICT_NOTICE = b"verdict"
SUSPECT_NOTICE = b"suspect"

_log = structlog.get_logger(__name__)

Records = Mapping[str, Any]
"""The members' records in the replicated state, by id."""


def wall_ms() -> int:
    return time.time_ns() // 1_000_000


def proof_timeout_s(deadline: float) -> float:
    """Return the timeout of a poll for proof that leaves a request enough time to respond."""
    return max(ASK_TIMEOUT_S, min(PROOF_TIMEOUT_S, (deadline - time.monotonic()) / 3))


class ClusterMonitor:
    """Polls the members, and builds the cluster status and alarms.

    `report` returns this member's health report, and `records` returns the member records. `on_verdict` is
    called when the leader reports that this member's state hash differs from the majority's.
    """

    def __init__(
        self,
        config: Config,
        consensus: Consensus,
        machine: Machine,
        *,
        report: Callable[[], Report],
        records: Callable[[], Records],
        backup_ms: Callable[[], int],
        placement: Callable[[], Awaitable[Placement | None]],
        on_verdict: Callable[[Verdict], None],
        encrypted_ids: Callable[[], set[str]],
    ) -> None:
        self._config = config
        self._consensus = consensus
        self._machine = machine
        self._report = report
        self._records = records
        self._backup_ms = backup_ms
        self.placement = placement
        self._on_verdict = on_verdict
        self._encrypted_ids = encrypted_ids
        self._last_comparison = StateComparison({}, {})
        self.lag_tracker = LagTracker(config)
        self._suspect_handler: Handler | None = None

    def on_suspected(self, handler: Handler) -> None:
        """Set the handler that runs when this member, as the leader, finds its own state suspect."""
        self._suspect_handler = handler

    # Polling.

    def member_ids(self) -> tuple[str, ...]:
        """Return the ids of all voters and learners."""
        status = self._consensus.status()
        return (*status.voters, *status.learners)

    def down_ids(self) -> set[str]:
        """Return the ids of the members that the replicated state marks as down."""
        return {each for each, record in self._records().items() if record.state == "down"}

    async def poll(self, timeout_s: float = ASK_TIMEOUT_S) -> Poll:
        """Poll all members, and then read the placement, so that it is seldom older than their reports."""
        readings = await self.readings(timeout_s)
        placement = await self.placement()
        return Poll(
            own_id=self._config.member_id,
            member_ids=self.member_ids(),
            voters=self._consensus.status().voters,
            names=self._names(self._records()),
            placement=placement,
            reports={each: reading.report for each, reading in readings.items()},
        )

    async def readings(self, timeout_s: float = ASK_TIMEOUT_S) -> dict[str, Reading]:
        """Poll all members, and return the reports that arrive in time, including this member's."""
        own = self._config.member_id
        others = [each for each in self.member_ids() if each != own]
        responses = await asyncio.gather(*(self._ask(each, timeout_s) for each in others))
        found = {each: reading for each, reading in zip(others, responses, strict=True) if reading}
        return {own: Reading(self._report()), **found}

    async def _ask(self, member_id: str, timeout_s: float) -> Reading | None:
        """Request a member's report, and estimate its clock offset; None if it does not respond."""
        sent_ms = wall_ms()
        sent_s = time.monotonic()
        try:
            report = decode_report(await self._consensus.ask(member_id, REPORT_REQUEST, timeout_s))
        except (Unavailable, TimeoutError, *UNDECODABLE):
            return None  # Whatever the cause, the caller lists the member as unreachable.
        half_ms = int((time.monotonic() - sent_s) * 500) + 1
        return Reading(report, report.wall_ms - sent_ms - half_ms, half_ms)

    def stores(self, own_store: StoreReport | None) -> dict[str, StoreReport]:
        """On the leader, return the chunk store reports from the last poll, by member id."""
        own = self._config.member_id
        found = {each: reading.report.store for each, reading in self.lag_tracker.readings.items()}
        return {each: store for each, store in {**found, own: own_store}.items() if store}

    def hung_ms(self) -> dict[str, int]:
        """On the leader, return for how long each member's journal sync had run at the last poll."""
        return {
            member_id: reading.report.syncing_ms for member_id, reading in self.lag_tracker.readings.items()
        }

    # Status and alarms.

    async def status(
        self, agents: Sequence[Agent], *, with_blockers: bool = True, rotation: str | None = None
    ) -> Status:
        """Poll all members and return the cluster status, in about 300 ms at most."""
        readings = await self.readings()
        placement = await self.placement() if with_blockers else None
        reports = {member_id: reading.report for member_id, reading in readings.items()}
        newest = max(reports.values(), key=lambda report: (report.term, report.leader_id is not None))
        records = self._records()
        nodes = [
            self._node_view(each, newest.leader_id, reports.get(each), records.get(each))
            for each in dict.fromkeys((*self.member_ids(), *records))
        ]
        leader = reports.get(newest.leader_id or "")
        loads = leader.machines.loads if leader else {}
        forecasts = leader.machines.forecasts if leader else {}
        known = {node.id for node in nodes}
        # List the standalone agents. Only a member's built-in agent has an endpoint, so this also omits
        # those of removed members.
        others = [
            _agent_view(agent, loads.get(agent.id))
            for agent in agents
            if agent.id not in known and not agent.endpoint
        ]
        inputs = self._alarm_inputs(
            records,
            readings,
            voters=self._consensus.status().voters,
            clock=newest.leader_id if leader and newest.leader_id else self._config.member_id,
            lagging=leader.lagging if leader else {},
            failing=leader.machines.failing if leader else {},
        )
        names = self._names(records)
        placed = placement or Placement()
        stores = {each: report.store for each, report in reports.items() if report.store}
        leaving = {
            each: removal_blocker(each, placed.groups, stores, names, inputs.down)
            or "nothing is left to copy"
            for each in placed.leaving.intersection(self.member_ids())
        }
        drains = {agent.name: agent.drain or DrainStatus() for agent in agents if agent.draining}
        return Status(
            cluster=self._config.cluster,
            leader=names.get(newest.leader_id, newest.leader_id) if newest.leader_id else None,
            term=newest.term,
            commit_index=max(report.commit_index for report in reports.values()),
            nodes=[
                msgspec.structs.replace(
                    node,
                    forecast=forecasts.get(node.name),
                    leaving=leaving.get(node.id),
                    drain=drains.get(node.name),
                )
                for node in sorted(nodes, key=lambda node: node.name) + others
            ],
            alarms=raised(inputs),
            warnings=warnings(inputs),
            level=self._machine.level,
            blockers=blockers(inputs, self.member_ids(), placement) if with_blockers else None,
            member=self._config.name,
            cluster_id=self._config.cluster_id,
            rotation=rotation,
            restore=self._restore_state(reports),
            bad_replicas=_bad_replicas(stores.values()) if stores else None,
            encryption_required=bool(self._machine.tallies.get(ENCRYPTION_REQUIRED)),
        )

    def _restore_state(self, reports: Mapping[str, Report]) -> str | None:
        """Return `Status.restore`. It is unknown if a member that may be restoring does not report."""
        if any(report.is_restoring for report in reports.values()):
            return "running"
        if self._machine.level == 0:  # This member has yet to receive the state.
            return None
        if self._machine.limits.get(SCHEDULING) != 0:
            return "none"
        idle = {member_id for member_id, report in reports.items() if report.is_restoring is False}
        return "paused" if idle.issuperset(self.member_ids()) else None

    def temporary_blockers(self, poll: Poll) -> list[Blocker]:
        """Return the blockers, apart from chunks that may be lost or do not fit."""
        readings = {each: Reading(report) for each, report in poll.reports.items()}
        inputs = self._alarm_inputs(self._records(), readings, voters=tuple(poll.voters))
        return blockers(inputs, poll.member_ids, poll.placement, with_failed=False)

    def alarms(self) -> list[Alarm]:
        """Return alarms without polling: the whole cluster's on the leader, and otherwise this member's."""
        status = self._consensus.status()
        own = self._config.member_id
        if status.role == Role.LEADER and self.lag_tracker.readings:
            report = self._report()
            readings = {**self.lag_tracker.readings, own: Reading(report)}
            return raised(
                self._alarm_inputs(
                    self._records(),
                    readings,
                    voters=status.voters,
                    clock=own,
                    lagging=self.lag_tracker.lagging,
                    failing=report.machines.failing,
                )
            )
        lost = [] if status.has_quorum else [LEADERLESS]
        return [*lost, *raised(self._alarm_inputs({}, {own: Reading(self._report())}))]

    def _alarm_inputs(
        self,
        records: Records,
        readings: Mapping[str, Reading],
        *,
        voters: tuple[str, ...] = (),
        clock: str = "",
        lagging: Mapping[str, int] = MappingProxyType({}),
        failing: Mapping[str, str] = MappingProxyType({}),
    ) -> AlarmInputs:
        """Collect what the alarms are computed from, and compare the states in these reports."""
        reports = {member_id: reading.report for member_id, reading in readings.items()}
        member_ids = set(self.member_ids())
        return AlarmInputs(
            config=self._config,
            tallies=self._machine.tallies,
            limits=self._machine.limits,
            names=self._names(records),
            voters=voters or (self._config.member_id,),
            readings=readings,
            clock=clock,
            down=[each for each, record in records.items() if record.state == "down" and each in member_ids],
            lagging={each: behind for each, behind in lagging.items() if each in member_ids},
            failing=failing,
            comparison=compare_states(reports, voters),
            wall_ms=wall_ms(),
            backup_ms=self._backup_ms(),
        )

    def _names(self, records: Records) -> dict[str, str]:
        """Return the members' names by id, from the records or else from the configuration file."""
        known = {voter.id: voter.name for voter in self._config.voters}
        known[self._config.member_id] = self._config.name
        return known | {member_id: record.name for member_id, record in records.items()}

    def _node_view(self, member_id: str, leader_id: str | None, report: Report | None, record: Any) -> Node:
        """Build the status entry of a member, from its report if it responded."""
        status = self._consensus.status()
        known = record or self._config.voter(member_id)
        view = Node(
            id=member_id,
            name=known.name if known else member_id,
            role=_role_of(member_id, leader_id, status),
            state=_state_of(member_id, status, record),
            endpoint=known.endpoint if known else "",
            version=(record.version or None) if record else None,
            level=record.level if record else None,
        )
        if report is None:
            return msgspec.structs.replace(view, encrypted=member_id in self._encrypted_ids() or None)
        return msgspec.structs.replace(
            view,
            state="alive",
            applied_index=report.applied_index,
            synced_index=report.synced_index,
            version=report.version,
            level=report.level,
            load=report.load,
            trouble=report.lost or report.trouble,
            state_hash=report.state_hash,
            encrypted=ENCRYPTED in report.load,
            tiers=report.store.tiers if report.store else None,
        )

    # The leader's periodic health check of all members.

    async def receive(self) -> dict[str, Report]:
        """Run the leader's poll: collect reports, track lag, and notify members whose state has diverged."""
        readings = await self.readings()
        self.lag_tracker.note(readings, time.monotonic(), self.member_ids())
        reports = {member_id: reading.report for member_id, reading in readings.items()}
        comparison = compare_states(reports, self._consensus.status().voters)
        if comparison != self._last_comparison and (comparison.wrong or comparison.suspects):
            _log.critical(
                "members have applied the same log to different states",
                wrong={member_id: verdict.index for member_id, verdict in comparison.wrong.items()},
                suspects=comparison.suspects,
            )
        self._last_comparison = comparison
        for member_id, verdict in comparison.wrong.items():
            await self._notify(member_id, verdict)
        await asyncio.gather(*map(self._notify_suspect, comparison.suspects))
        return reports

    async def _notify_suspect(self, member_id: str) -> None:
        """Notify a member that its state is suspect, so that it checks itself."""
        if member_id != self._config.member_id:
            with suppress(RaftosError):  # The next poll repeats it.
                await self._consensus.ask(member_id, SUSPECT_NOTICE, ASK_TIMEOUT_S)
        elif self._suspect_handler:
            await self._suspect_handler(member_id, b"")

    async def _notify(self, member_id: str, verdict: Verdict) -> None:
        """Send a member the verdict that its state differs from the majority's."""
        if member_id == self._config.member_id:
            self._on_verdict(verdict)
            return
        try:
            body = VERDICT_NOTICE + b" " + encode_verdict(verdict)
            await self._consensus.ask(member_id, body, ASK_TIMEOUT_S)
        except RaftosError as error:
            _log.warning(
                "cannot notify a member of its diverged state; will retry",
                member=member_id,
                reason=error.message,
            )


def _agent_view(agent: Agent, load: Mapping[str, int | float] | None) -> Node:
    """Build the status entry of an agent that is not a member."""
    return Node(
        id=agent.id,
        name=agent.name,
        role="agent",
        state=agent.state,
        endpoint=agent.endpoint,
        version=agent.version,
        level=agent.supported_level,
        load=load,
        encrypted=ENCRYPTED in agent.labels,
    )


def _role_of(
    member_id: str, leader_id: str | None, status: base.Status
) -> Literal["leader", "follower", "learner", "none"]:
    if member_id == leader_id:
        return "leader"
    if member_id in status.voters:
        return "follower"
    return "learner" if member_id in status.learners else "none"


def _state_of(
    member_id: str, status: base.Status, record: Any
) -> Literal["joining", "down", "unreachable", "removed"]:
    """Return the state to show for a member that did not respond."""
    if member_id in status.removed:
        return "removed"
    return record.state if record and record.state != "alive" else "unreachable"


def _bad_replicas(stores: Iterable[StoreReport]) -> int:
    return sum(sum(store.lacking.values()) + store.damaged for store in stores)
