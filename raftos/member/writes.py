"""Authorizes, validates and proposes writes, and reports the audited ones."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import msgspec

from raftos.consensus.base import Consensus
from raftos.errors import (
    Denied,
    InvalidInput,
    RaftosError,
    Unauthorized,
)
from raftos.levels import FIRST_LEVEL, LEVEL, POLICIES_SINCE
from raftos.member.admission import AdmissionControl
from raftos.member.auth import ownership
from raftos.member.auth.authorizer import Authorizer
from raftos.member.auth.signatures import check_signatures
from raftos.member.handlers.secret_cipher import SecretCipher
from raftos.member.handlers.trigger_sources import check_source
from raftos.member.health import disk_guard
from raftos.member.health.trust import StateTrust
from raftos.member.policy.rules import Rule
from raftos.member.policy.secrets import check_spec
from raftos.member.reads import StateReads
from raftos.member.requests.checked_writes import CheckedWrites, in_order
from raftos.member.requests.feature_gate import not_enabled
from raftos.member.requests.proposer import Outcome, Proposer, Settle, Write, settle_uploads
from raftos.member.roster import Roster
from raftos.rpc import roles
from raftos.rpc.base import MEMBER, Identity
from raftos.state.command import REQUEST_ID_BYTES, Command, tag_of
from raftos.state.domains import access, agents, chat, ledger, tasks, triggers
from raftos.state.features import required_level
from raftos.state.machine import Machine

Done = Callable[[str, str, str, str, RaftosError | None], None]
"""The audit callback: `done(who, address, action, subject, error)`."""

_SUBJECTS = ("user", "target", "node", "name", "id")
"""Request fields that can be the subject of an audit entry, in order of preference."""

_PREPARED = (agents.Forget, tasks.Cancel, tasks.Retry, ledger.PostTransfers, ledger.PlaceHold)


class WritePath:
    def __init__(
        self,
        consensus: Consensus,
        machine: Machine,
        *,
        authorizer: Authorizer,
        trust: StateTrust,
        guard: disk_guard.DiskGuard,
        reads: StateReads,
        roster: Roster,
        cipher: SecretCipher,
        admission: AdmissionControl,
    ) -> None:
        self._consensus = consensus
        self._machine = machine
        self._authorizer = authorizer
        self._trust = trust
        self._disk_guard = guard
        self._reads = reads
        self._roster = roster
        self._spec_rule = Rule(lookup=partial(check_spec, cipher))
        self._proposer = Proposer(consensus, machine, admission)
        self.on_done: Done = lambda *_: None
        """Called for each request that the audit log records."""
        self.settle: Settle | None = None
        """Ensures that an upload's chunks have enough replicas before its file is committed."""

    async def submit(
        self, who: Identity, writes: Sequence[Write], deadline: float, claims: Sequence[Write] = ()
    ) -> list[Outcome]:
        """Authorize, validate and commit commands. Return each one's encoded `Ok` or error, in order.

        Each command comes with its request id, or with None to have one generated (`proposer.py`).
        `claims` are this member's own, for chunks that it has just stored. They precede the commands.
        """
        batch = await self._admit_all(who, writes, deadline)
        rejected, others = batch.refused, batch.others
        if others:
            rejected |= await self._authorizer.look_up(who, self._secret_lookups(who, others), deadline)
            rejected |= await ownership.refusals(who, others, self._consensus, self._reads.read_now, deadline)
        # Report a permission denial in preference to an ownership error, which would reveal a user's name.
        if batch.lookups:
            rejected |= await self._authorizer.look_up(who, batch.lookups, deadline)
        if self._disk_guard.is_rejecting and who is not MEMBER:
            rejected = await self._disk_guard.rejections(batch.admitted, deadline) | rejected
            batch.refused = rejected
        if batch.uploads and self.settle and not claims:
            rejected |= await settle_uploads(self.settle, batch.uploads, writes, deadline)
        accepted = batch.accepted()
        proposed = (
            await self._proposer.propose(who, [*claims, *accepted], deadline) if accepted or claims else []
        )
        outcomes = in_order(rejected, proposed[len(claims) :])
        for index in sorted({*others, *rejected}):
            (_, command), outcome = writes[index], outcomes[index]
            self.done(
                who, tag_of(type(command)), command, outcome if isinstance(outcome, RaftosError) else None
            )
        return outcomes

    async def _admit_all(self, who: Identity, writes: Sequence[Write], deadline: float) -> CheckedWrites:
        batch = CheckedWrites()
        for index, write in enumerate(writes):
            request_id, command = write
            try:
                if request_id is not None and len(request_id) != REQUEST_ID_BYTES:
                    raise InvalidInput(f"`request_id` has to be a version 7 UUID of {REQUEST_ID_BYTES} bytes")
                if (rule := batch.simple.get(type(command))) is not None:
                    if rule.check:
                        rule.check(who, command)
                    if type(command) is chat.Post:
                        sender = who.name if who.role == "user" else command.sender
                        command = chat.Post(command.room, sender, command.text, command.reply_to, who.name)
                    command.validate()
                    batch.admitted[index] = request_id, command
                    continue
                rule = self._authorizer.allow(who, tag_of(type(command)), command, internal=command.internal)
                stamped = self._admit(who, command)
                if rule.lookup:
                    batch.lookups[index] = rule, command
                if isinstance(command, _PREPARED):
                    batch.simple.clear()  # Drop cached authorizations: they may expire during the await.
                    await self._prepare(who, command, deadline)
                batch.admit(index, (request_id, stamped), rule, self._machine.level)
            except RaftosError as error:
                batch.refused[index] = error
        return batch

    async def check_write(self, who: Identity, command: Command, deadline: float) -> None:
        """Check a command's permission, fields and secrets without proposing it. Raises RaftosError."""
        self._authorizer.allow(who, tag_of(type(command)), command)
        lookups = self._secret_lookups(who, {0: (None, self._admit(who, command))})
        if rejected := await self._authorizer.look_up(who, lookups, deadline):
            raise rejected[0]

    async def _prepare(self, who: Identity, command: Command, deadline: float) -> None:
        """Run a command's checks before it is proposed, such as verifying signatures. Raises RaftosError.

        Before an agent is deleted, this revokes its token.
        """
        if isinstance(command, ledger.PostTransfers):
            await check_signatures(command.transfers)
        elif isinstance(command, ledger.PlaceHold):
            await check_signatures([command.transfer], command.timeout_ms)
        elif isinstance(command, agents.Forget) and who is not MEMBER:  # An expired agent may return.
            await self._revoke_agent(command.name, deadline)
        elif isinstance(command, tasks.Cancel | tasks.Retry):
            ownership.check_id_range(command)

    def _secret_lookups(self, who: Identity, writes: Mapping[int, Write]) -> dict[int, tuple[Rule, Command]]:
        """Return an access check for each command whose task specification refers to secrets.

        Commands that the member issues itself are exempt: their tasks wait for missing secrets instead.
        """
        return {
            index: (self._spec_rule, command)
            for index, (_, command) in writes.items()
            if (spec := getattr(command, "spec", None))
            and (spec.secrets or spec.secret_files)
            and who is not MEMBER
        }

    def done(
        self, who: Identity, name: str, request: Command | msgspec.Struct, error: RaftosError | None
    ) -> None:
        """Record a finished request in the audit log if it is audited. Access denials are only counted."""
        if who is MEMBER or name not in roles.AUDITED or isinstance(error, Unauthorized | Denied):
            return
        # Skip a request forwarded by another member, which has already written its audit entry.
        if getattr(request, "relayed", False) and who.is_holder:
            return
        found = (getattr(request, field, None) for field in _SUBJECTS)
        subject = next((str(value) for value in found if value), "")
        if isinstance(request, access.AttachPolicy | access.DetachPolicy):
            subject = f"{request.name} {request.principal}"
        self.on_done(who.name or subject, who.address, name, subject, error)

    async def _revoke_agent(self, name: str, deadline: float) -> None:
        """Revoke the token of a down agent whose record is about to be deleted.

        The revocation comes first, because without the record the token could not be traced to the agent.
        """
        await self._consensus.read_barrier(deadline)
        found = self._reads.query_now(agents.Get(name))
        if isinstance(found, agents.Agent) and found.state == "down":
            await self.submit_own(access.RevokeAgent(found.id), deadline)

    async def submit_own(self, command: Command, deadline: float) -> None:
        """Commit a command with the member's own identity. Raises the command's error, or Unavailable."""
        [outcome] = await self.submit(MEMBER, [(None, command)], deadline)
        if isinstance(outcome, RaftosError):
            raise outcome

    def _admit(self, who: Identity, command: Command) -> Command:
        """Validate a command and add the caller's identity to it. Raises InvalidInput, NotEnabled,
        NotReady.
        """
        self._trust.require()
        level = self._machine.level
        if (needed := required_level(command) if level < LEVEL else command.since) > (level or FIRST_LEVEL):
            raise not_enabled(tag_of(type(command)), needed, level, self._roster)
        command = command if who is MEMBER else ownership.with_origin(roles.signed(command, who), who, level)
        if isinstance(command, (chat.Post, chat.Edit)) and level >= POLICIES_SINCE:
            command = msgspec.structs.replace(command, login=who.name)
        command.validate()
        if isinstance(command, triggers.PutTrigger):
            check_source(command.source)
        return command
