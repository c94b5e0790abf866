"""The service of one member: submit, query, status.

Every request passes through here with its `Identity`, from HTTP, a batch or a gateway, and is checked by
`authorizer.py`.

**Writes** are validated, and then committed under request ids (`proposer.py`).

**Reads.** Linearizable queries of one turn share one read barrier; stale ones skip it and say how
old they may be. A point query (one row by its key) is answered on the loop, everything that scans
on the reader thread: docs/decisions/point-reads.md says why.

**Status.** Soft, and made by `monitor.py`, which asks everybody.

**Trust.** A member whose state is known to be wrong (`distrust`) serves nothing, linearizable or stale, takes
no writes, does not lead, and says so until it is replaced.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Literal, TypeVar, TypeVarTuple

import msgspec

from raftos.config import Config
from raftos.consensus.base import Consensus, Handler
from raftos.errors import (
    Conflict,
    Denied,
    InvalidInput,
    NoQuorum,
    NotFound,
    RaftosError,
    Unauthorized,
    Unavailable,
)
from raftos.levels import FIRST_LEVEL, LEVEL, POLICIES_SINCE
from raftos.member import (
    agent_calls,
    agent_relay,
    beacons,
    content_check,
    disk_guard,
    load_history,
    ownership,
)
from raftos.member.admission import Admission, in_order
from raftos.member.authorizer import Authorizer
from raftos.member.batcher import CallBatcher
from raftos.member.credentials import Credentials
from raftos.member.feature_gate import BOOTSTRAPPING, not_enabled
from raftos.member.freshness import Freshness
from raftos.member.monitor import ASK_REPORT, TELL_VERDICT, ClusterMonitor, wall_ms
from raftos.member.policy.rate import RateLimiter
from raftos.member.policy.rules import Rule
from raftos.member.policy.secrets import check_spec
from raftos.member.proposer import Outcome, Proposer, Settle, Write, unsettled
from raftos.member.quarantine import Quarantine
from raftos.member.queries import Admitted, Guarded, answer_all
from raftos.member.reports import Report, encode_report
from raftos.member.secret_cipher import SecretCipher
from raftos.member.signatures import check_signatures
from raftos.member.trigger_sources import check_source
from raftos.member.trust import StateTrust
from raftos.rpc import roles
from raftos.rpc.base import MEMBER, Identity
from raftos.rpc.chunks import StoreReport
from raftos.rpc.cluster import Alarm, Leader, StateHash, Status
from raftos.state import events
from raftos.state.command import REQUEST_ID_BYTES, Command, Query, tag_of
from raftos.state.domains import access, agents, chat, ledger, members, secrets, tasks, triggers, usage
from raftos.state.domains.access.domain import find
from raftos.state.domains.access.policies import grants_of
from raftos.state.domains.tasks import owners
from raftos.state.features import required_level
from raftos.state.machine import Machine, Reader

Given = TypeVarTuple("Given")
Value = TypeVar("Value")
Consistency = Literal["linearizable", "stale"]
Wants = Callable[[dict[str, Any]], bool]

Done = Callable[[str, str, str, str, RaftosError | None], None]
"""`done(who, address, action, subject, error)`."""

_SUBJECTS = ("user", "target", "node", "name", "id")
"""Fields that say what a command or a verb is about, the best first."""

_PREPARED = (agents.Forget, tasks.Cancel, tasks.Retry, ledger.PostTransfers, ledger.PlaceHold)

APPLY_LAG_ENTRIES = 1_000
"""A member further than this behind what it knows to be committed does not call itself ready."""


class Member:
    """Built by node.py from its configuration, the port to consensus and the machine behind it.

    `load()` gives this node's present load without waiting. All deadlines are `time.monotonic()` seconds.
    """

    def __init__(
        self,
        config: Config,
        consensus: Consensus,
        machine: Machine,
        *,
        endpoint: str | None = None,
        version: str = "",
        load: Callable[[], dict[str, int | float]] = dict,
        trust: Quarantine | None = None,
        credentials: Credentials | None = None,
    ) -> None:
        self.config = config
        self.consensus = consensus
        self.machine = machine
        self.version = version
        self.endpoint = endpoint or config.told_endpoint
        self.load = load
        self.is_stopping = False
        """It was told to stop: it finishes what it has, and wants nothing new."""
        self.content_check = content_check.ContentCheck(consensus, machine)
        self.trust = StateTrust(trust or Quarantine(), consensus, machine, self.content_check.digests)
        self.distrust = self.trust.distrust
        self.disk_guard = disk_guard.DiskGuard(consensus, machine)
        self.credentials = credentials or Credentials()
        self.credentials.find = lambda token_id: self.read_now(lambda db: find(db, token_id))
        self.credentials.find_task = lambda task: self.read_now(lambda db: owners.credential_of(db, task))
        self.credentials.cluster = config.cluster
        self.credentials.ahead_ms = lambda: machine.ahead_ms
        self.credentials.grants_of = lambda principal: self.read_now(lambda db: grants_of(db, principal))
        self.authorizer = authorizer = Authorizer(self.credentials, consensus, self.read_now)
        self.identify, self.identify_signer = authorizer.identify, authorizer.identify_signer
        self.allow, self.still_allow = authorizer.allow, authorizer.still_allow
        self.rate_limiter = RateLimiter()
        self.secret_cipher = SecretCipher(self.credentials.secrets)
        self._spec_rule = Rule(lookup=partial(check_spec, self.secret_cipher))
        self.on_done: Done = lambda *_: None
        """Hears of each thing that the audit keeps."""
        self.settle: Settle | None = None
        """Sees to it that there are enough copies of what an upload sent, before a file is made of it."""
        self.report_store: Callable[[], StoreReport | None] = lambda: None
        """Says how the chunks do that this member keeps."""
        self._loop_reader = machine.local_reader()
        self._thread_reader = machine.reader()
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="reader")
        self._proposer = Proposer(consensus)
        self._reads = CallBatcher(self._answer_behind_barrier)
        stored_age_s = time.time() - (machine.time_ms + machine.ahead_ms) / 1000
        self._freshness = Freshness(time.monotonic() - max(0.0, stored_age_s))
        self.beacons = beacons.Beacons(config.member_id, consensus)
        self.agent_relay = agent_relay.AgentRelay(config.member_id, consensus, config.cluster_id)
        self.agent_caller = agent_calls.AgentCaller(config.member_id, self.endpoint, consensus)
        self.monitor = ClusterMonitor(
            config,
            consensus,
            machine,
            report=self.report,
            records=self.records,
            heed=self.trust.check_verdict,
        )
        self.load_history = load_history.LoadHistory(config.member_id, consensus, self.status)
        self.peer_handlers = self._peer_handlers()
        consensus.on_ask(self._answer_peer)
        consensus.on_applied(self._note_freshness)
        consensus.on_applied(self._note_access)
        machine.on_replaced(self._note_access)
        self._note_access()
        self.credentials.on_change(machine.try_save)  # A restart must not bring back a revoked token.

    def _peer_handlers(self) -> dict[bytes, Handler]:
        return {
            ASK_REPORT: self._answer_report,
            TELL_VERDICT: self.trust.receive_verdict,
            content_check.REQUEST: self.content_check.receive,
            disk_guard.NOTICE: self.disk_guard.receive,
            beacons.ASK: self.beacons.receive,
            load_history.ASK: self.load_history.receive,
            agent_relay.ASK: self.agent_relay.receive,
            agent_relay.NEWS: self.agent_relay.receive_updates,
            agent_calls.ERRAND: self.agent_caller.receive,
        }

    # Writes and reads

    async def submit(self, who: Identity, writes: Sequence[Write], deadline: float) -> list[Outcome]:
        """Agree on commands; one outcome for each, in order: its encoded `Ok`, or the error it met.

        A command comes with its request id, or with None to have one made (`proposer.py`).
        """
        batch = await self._admit_all(who, writes, deadline)
        refused, others = batch.refused, batch.others
        if others:
            refused |= await self.authorizer.look_up(who, self._secret_lookups(who, others), deadline)
            refused |= await ownership.refusals(who, others, self.consensus, self.read_now, deadline)
        if batch.lookups:  # These errors replace those of the ownership check, which name other users.
            refused |= await self.authorizer.look_up(who, batch.lookups, deadline)
        if self.disk_guard.is_rejecting and who is not MEMBER:
            refused = await self.disk_guard.rejections(batch.admitted, deadline) | refused
            batch.refused = refused
        if batch.uploads and self.settle:
            refused |= await unsettled(self.settle, batch.uploads, writes, deadline)
        accepted = batch.accepted()
        outcomes = in_order(refused, await self._proposer.propose(accepted, deadline) if accepted else [])
        for place in sorted({*others, *refused}):
            (_, command), outcome = writes[place], outcomes[place]
            self.done(
                who, tag_of(type(command)), command, outcome if isinstance(outcome, RaftosError) else None
            )
        return outcomes

    async def _admit_all(self, who: Identity, writes: Sequence[Write], deadline: float) -> Admission:
        batch = Admission()
        for place, write in enumerate(writes):
            request_id, command = write
            try:
                if request_id is not None and len(request_id) != REQUEST_ID_BYTES:
                    raise InvalidInput(f"`request_id` has to be a version 7 UUID of {REQUEST_ID_BYTES} bytes")
                if (rule := batch.simple.get(type(command))) is not None:
                    if rule.check:
                        rule.check(who, command)
                    command.validate()
                    batch.admitted[place] = write
                    continue
                rule = self.allow(who, tag_of(type(command)), command, internal=command.internal)
                wanted = self._admit(who, command)
                if rule.lookup:
                    batch.lookups[place] = rule, command
                if isinstance(command, _PREPARED):
                    batch.simple.clear()  # The credential may expire during the wait.
                    await self._prepare(command, deadline)
                batch.admit(place, (request_id, wanted), rule, self.machine.level)
            except RaftosError as error:
                batch.refused[place] = error
        return batch

    async def check_write(self, who: Identity, command: Command, deadline: float) -> None:
        """Check a command's permission, fields and secrets without proposing it. Raises RaftosError."""
        self.allow(who, tag_of(type(command)), command)
        lookups = self._secret_lookups(who, {0: (None, self._admit(who, command))})
        if refused := await self.authorizer.look_up(who, lookups, deadline):
            raise refused[0]

    async def _prepare(self, command: Command, deadline: float) -> None:
        """What one of the `_PREPARED` commands needs before it is proposed. Raises RaftosError."""
        if isinstance(command, ledger.PostTransfers):
            await check_signatures(command.transfers)
        elif isinstance(command, ledger.PlaceHold):
            await check_signatures([command.transfer], command.timeout_ms)
        elif isinstance(command, agents.Forget):
            await self._revoke_agent(command.name, deadline)
        elif isinstance(command, tasks.Cancel | tasks.Retry):
            ownership.check_id_range(command)

    def _secret_lookups(self, who: Identity, writes: Mapping[int, Write]) -> dict[int, tuple[Rule, Command]]:
        """The check of each command whose `spec` names secrets. A planner's tasks wait for theirs instead."""
        return {
            place: (self._spec_rule, command)
            for place, (_, command) in writes.items()
            if (spec := getattr(command, "spec", None)) and spec.secrets and who is not MEMBER
        }

    def done(
        self, who: Identity, name: str, wanted: Command | msgspec.Struct, error: RaftosError | None
    ) -> None:
        """Have the audit hear of what somebody did, if it is of that kind. Refusals are summed up there."""
        if who is MEMBER or name not in roles.AUDITED or isinstance(error, Unauthorized | Denied):
            return
        if getattr(wanted, "relayed", False) and who.is_holder:  # The member that was asked has noted it.
            return
        found = (getattr(wanted, field, None) for field in _SUBJECTS)
        subject = next((str(value) for value in found if value), "")
        if isinstance(wanted, access.AttachPolicy | access.DetachPolicy):
            subject = f"{wanted.name} {wanted.principal}"
        self.on_done(who.name or subject, who.address, name, subject, error)

    async def _revoke_agent(self, name: str, deadline: float) -> None:
        """Let a machine in no more that is about to be forgotten.

        In this order, as nobody would know whose token is left if it were only forgotten.
        """
        await self.consensus.read_barrier(deadline)
        [found] = answer_all(self._loop_reader, [agents.Get(name)])
        if isinstance(found, agents.Agent) and found.state == "down":
            await self.submit_own(access.RevokeAgent(found.id), deadline)

    async def submit_own(self, command: Command, deadline: float) -> None:
        """Agree on a command of this member's own. Raises what it is refused with, Unavailable."""
        [outcome] = await self.submit(MEMBER, [(None, command)], deadline)
        if isinstance(outcome, RaftosError):
            raise outcome

    async def query(
        self, who: Identity, queries: Sequence[Query], consistency: Consistency, deadline: float
    ) -> list[Any | RaftosError]:
        """Answer queries, in order; a query that fails has its error in its place.

        Linearizable: contains every write acknowledged before this call, or fails with NoQuorum.
        """
        admitted: list[Admitted] = []
        refused: dict[int, RaftosError] = {}
        for place, asked in enumerate(queries):
            query = asked
            if type(asked) is usage.GetUsage:  # The state has no clock, and tasks run between log entries.
                query = msgspec.structs.replace(asked, now_ms=self.consensus.cluster_time_ms())
            try:
                rule = self.allow(who, tag_of(type(query)), query)
                if query.min_level > FIRST_LEVEL and query.min_level > (level := self.machine.level):
                    raise not_enabled(tag_of(type(query)), query.min_level, level, self.records().values())
                admitted.append(Guarded(query, who, rule) if rule.lookup or rule.answer else query)
            except RaftosError as error:
                refused[place] = error
        return in_order(refused, await self._answer(admitted, consistency, deadline) if admitted else [])

    async def _answer(
        self, queries: Sequence[Admitted], consistency: Consistency, deadline: float
    ) -> list[Any | RaftosError]:
        try:
            self.trust.require()
            if consistency == "stale":
                return await self._answer_queries(queries)
            return await self._reads.call(queries, deadline)
        except RaftosError as error:
            return [error] * len(queries)

    def _admit(self, who: Identity, command: Command) -> Command:
        """A command as it is proposed. Raises InvalidInput, NotEnabled, NotReady."""
        self.trust.require()
        level = self.machine.level
        if (needed := required_level(command) if level < LEVEL else command.since) > (level or FIRST_LEVEL):
            raise not_enabled(tag_of(type(command)), needed, level, self.records().values())
        command = command if who is MEMBER else ownership.with_origin(roles.signed(command, who), who, level)
        if isinstance(command, (chat.Post, chat.Edit)) and level >= POLICIES_SINCE:
            command = msgspec.structs.replace(command, login=who.name)
        command.validate()
        if isinstance(command, triggers.PutTrigger):
            check_source(command.source)
        return command

    def _note_access(self, _applied_index: int = 0) -> None:
        self.credentials.note(self.machine.tallies[access.CHANGES])

    async def due(self, now_ms: int) -> list[Command]:
        """What the domains want proposed because it is `now_ms` of cluster time; from this member's state."""
        return await self._scan(Reader.due, now_ms)

    async def past_events(
        self, after_revision: int, most_bytes: int, wants: Wants | None = None
    ) -> events.Page:
        """The events kept after a revision, about `most_bytes` of them. Raises NotReady.

        With `wants`, those it accepts come with what they are about, while that is still there.
        """
        self.trust.require()
        return await self._scan(Reader.events, after_revision, most_bytes, wants)

    def latest_events(self, after_revision: int, most_bytes: int, wants: Wants | None = None) -> events.Page:
        """The same without waiting: up to the last one applied, unless it says that there are more."""
        self.trust.require()
        return self._loop_reader.events(after_revision, most_bytes, wants)

    async def read_at_once(self, read: Callable[[sqlite3.Connection], Value]) -> tuple[int, Value]:
        """Read several things from one state of this member; the result has its revision. Raises NotReady."""
        return await self._scan(lambda reader: reader.at_once(read))

    def read_now(self, read: Callable[[sqlite3.Connection], Value]) -> Value:
        """Read a few rows by their keys, without waiting. Raises NotReady."""
        return self._loop_reader.at_once(read)[1]

    def age_ms(self) -> int:
        """How long ago this member last knew itself in touch with a leader and fully applied."""
        self._note_freshness(0)
        return int((time.monotonic() - self._freshness.fresh_s) * 1000)

    async def _answer_behind_barrier(
        self, queries: list[Admitted], deadline: float
    ) -> list[Any | RaftosError]:
        await self.consensus.read_barrier(deadline)
        return await self._answer_queries(queries)

    async def _answer_queries(self, queries: Sequence[Admitted]) -> list[Any | RaftosError]:
        if all(query.point for query in queries):
            if len(queries) == 1:
                return answer_all(self._loop_reader, queries)
            with self._loop_reader.together():
                return answer_all(self._loop_reader, queries)
        return await self._scan(answer_all, queries)

    async def _scan(self, read: Callable[[Reader, *Given], Value], *given: *Given) -> Value:
        """Read on the thread, whose connection sees only saved entries; with a full disk, on the loop."""
        if self.machine.is_save_failing or self.machine.try_save():
            await asyncio.sleep(0)  # A caller that reads page after page must not block consensus.
            return read(self._loop_reader, *given)
        return await asyncio.get_running_loop().run_in_executor(
            self._thread, read, self._thread_reader, *given
        )

    def _note_freshness(self, _applied_index: int) -> None:
        self._freshness.observe(self.consensus.status(), time.monotonic())

    # The state of this member

    def not_ready(self) -> str | None:
        """One sentence saying why this member cannot serve, or None when it can."""
        status = self.consensus.status()
        if self.is_stopping:
            return "this member is stopping"
        if trouble := self.lost or status.trouble:
            return trouble
        if status.leader_id is None or not status.has_quorum:
            return "no leader is known: a majority of the members cannot be reached"
        if self.config.member_id in status.joining:
            return "this member has joined, and gets its vote once it has caught up"
        if not self.machine.level:
            return BOOTSTRAPPING
        behind = status.commit_index - status.applied_index
        if behind > APPLY_LAG_ENTRIES:
            return f"this member is catching up: {behind} entries are not applied yet"
        return None

    def report(self) -> Report:
        """What this member says of itself."""
        status = self.consensus.status()
        return Report(
            role=status.role,
            leader_id=status.leader_id,
            term=status.term,
            commit_index=status.commit_index,
            applied_index=self.machine.applied_index,
            synced_index=status.synced_index,
            version=self.version,
            load=self.load(),
            trouble=status.trouble or self._fault(),
            state_hash=StateHash(self.machine.applied_index, self.machine.state_hash.hex()),
            level=LEVEL,
            lost=self.lost,
            wall_ms=wall_ms(),
            stamps=list(self.machine.stamps),
            lagging=dict(self.monitor.heard.lagging),
            store=self.report_store(),
            machines=self.agent_relay.machines(),
            secret_key=self._secret_key_problem(),
            digests=list(self.content_check.digests),
            scan_problem=self.content_check.problem,
            disk=self.machine.space.latest,
        )

    def _secret_key_problem(self) -> str | None:
        try:
            return (
                self.read_now(self.secret_cipher.problem) if self.machine.tallies.get(secrets.COUNT) else None
            )
        except RaftosError:  # An unreadable state has its own alarm.
            return None

    @property
    def lost(self) -> str | None:
        """Why the state of this member is not to be trusted, or None."""
        return self.trust.lost

    def _fault(self) -> str | None:
        faults = self.machine.faults
        return (
            f"{faults} commands failed with an internal error since startup; see the log" if faults else None
        )

    async def _answer_peer(self, peer_id: str, body: bytes) -> bytes:
        kind, _, content = body.partition(b" ")
        answer = self.peer_handlers.get(kind)
        if answer is None:
            raise InvalidInput("this version does not support the peer's request")
        return await answer(peer_id, content)

    async def _answer_report(self, _peer_id: str, _content: bytes) -> bytes:
        return encode_report(self.report())

    # The cluster, as seen from here

    async def reports(self) -> dict[str, Report]:
        """The reports of all members that answer within 300 ms, this member's own among them."""
        return {member_id: reading.report for member_id, reading in (await self.monitor.readings()).items()}

    async def status(self) -> Status:
        """The whole cluster, asking every member; takes at most about 300 ms."""
        return await self.monitor.status(self._agents)

    def _agents(self) -> list[agents.Agent]:
        """The machines that run tasks, as this member knows them."""
        [listed] = answer_all(self._loop_reader, [agents.List()])
        return [] if isinstance(listed, RaftosError) else listed.items

    def alarms(self) -> list[Alarm]:
        """The alarms known without asking: all on a leader, else those of this member."""
        return self.monitor.alarms()

    def records(self) -> dict[str, Any]:
        """What the cluster has agreed about its members, by id; nothing where that cannot be read.

        From this member's own state, to be shown and for names; what is decided by it takes `all_records`.
        """
        try:
            return self.all_records()
        except RaftosError:
            return {}

    def all_records(self) -> dict[str, Any]:
        """The same, and all of it. Raises NotReady."""
        return {record.id: record for record in self._loop_reader.query(members.List()).items}

    def endpoints(self) -> list[str]:
        """Where clients find those that belong to the cluster, as far as this member knows."""
        status, records = self.consensus.status(), self.records()
        known = (records.get(each) or self.config.voter(each) for each in (*status.voters, *status.learners))
        return sorted({each.endpoint for each in known if each and each.endpoint})

    def name_of(self, member_id: str) -> str:
        [known] = answer_all(self._loop_reader, [members.Get(id=member_id)])
        voter = self.config.voter(member_id) if isinstance(known, RaftosError) else known
        return voter.name if voter else member_id

    def leader_name(self) -> str | None:
        """The leader's name as far as this member knows, without waiting."""
        leader_id = self.consensus.status().leader_id
        return self.name_of(leader_id) if leader_id else None

    def leader(self) -> Leader:
        """The leader this member follows. Raises NoQuorum when it knows none."""
        status = self.consensus.status()
        if status.leader_id is None:
            raise NoQuorum("no leader is known: a majority of the members cannot be reached")
        record = self.records().get(status.leader_id) or self.config.voter(status.leader_id)
        endpoint = record.endpoint if record else ""
        return Leader(self.name_of(status.leader_id), status.leader_id, endpoint, status.term)

    async def transfer(self, target: str | None, deadline: float) -> str:
        """Hand leadership to a member (name or id), or to the best follower; the new leader's name.

        Raises NotFound, Conflict, InvalidInput, Unavailable.
        """
        target_id = self.id_of(target) if target else None
        try:
            return self.name_of(await self.consensus.transfer(target_id, deadline))
        except Conflict as error:
            raise type(error)(self.with_names(error.message)) from error

    def with_names(self, message: str) -> str:
        """What consensus says, which knows members by their ids alone, as people know them."""
        for known in (*self.records().values(), *self.config.voters):
            message = message.replace(known.id, known.name)
        return message

    def id_of(self, name_or_id: str) -> str:
        for known in (*self.all_records().values(), *self.config.voters):
            if name_or_id in {known.id, known.name}:
                return str(known.id)
        raise NotFound(f"no member is called {name_or_id!r}; `raftos node ls` lists them")

    async def register(self) -> None:
        """Tell the cluster who and where this member is, unless it knows.

        Raises Unavailable, or Conflict when the name belongs to another member or the version is too old.
        """
        deadline = time.monotonic() + self.config.request_timeout_ms / 1000
        own_id = members.Get(id=self.config.member_id)
        [known] = await self.query(MEMBER, [own_id], "linearizable", deadline)
        if isinstance(known, Unavailable):
            raise known
        own = members.Register(
            id=self.config.member_id,
            name=self.config.name,
            endpoint=self.endpoint,
            peer_address=self.config.told_peer_address,
            version=self.version,
            level=LEVEL,
        )
        wanted = {**msgspec.structs.asdict(own), "state": "alive"}
        if isinstance(known, RaftosError) or not wanted.items() <= msgspec.structs.asdict(known).items():
            await self.submit_own(own, deadline)

    def close(self) -> None:
        self.content_check.close()
        self.beacons.close()
        self.agent_relay.close()
        self._thread.shutdown(cancel_futures=True)
        self._thread_reader.close()
        self._loop_reader.close()
