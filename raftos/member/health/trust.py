"""Decides whether this member's state can be trusted.

A state that is damaged, or differs from the majority's, stays untrusted until it is replaced. The member then
serves no reads or writes and does not lead, but still stores the log.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftos.consensus.base import Consensus
from raftos.errors import UNDECODABLE, InvalidInput, NotReady
from raftos.member.health.quarantine import Quarantine
from raftos.member.health.reports import Verdict, decode_verdict
from raftos.state.machine import Machine


class StateTrust:
    """Tracks whether this member's state is corrupt.

    `digests` is the live list of this member's content checks.
    """

    def __init__(
        self,
        quarantine: Quarantine,
        consensus: Consensus,
        machine: Machine,
        digests: Iterable[tuple[int, bytes]],
    ) -> None:
        self._quarantine = quarantine
        self._consensus = consensus
        self._machine = machine
        self._digests = digests
        self.journal_damage: str | None = None
        self.repair_status = ""
        """Why the damage has not been repaired automatically."""
        if quarantine.lost is not None:
            consensus.distrust(quarantine.lost)

    @property
    def lost(self) -> str | None:
        """Why the state cannot be trusted, or None. Corruption that SQLite reported counts immediately."""
        if self._quarantine.lost is None and (damage := self._machine.known_damage):
            self.distrust(damage)
        return self._quarantine.lost

    def with_remedy(self, damage: str | None) -> str | None:
        """Append the status of the automatic repair to a description of damage."""
        return f"{damage}. {self.repair_status}" if damage and self.repair_status else damage

    def require(self) -> None:
        """Raise NotReady if the state cannot be trusted."""
        if lost := self.lost:
            raise NotReady(lost)

    def distrust(self, reason: str) -> None:
        """Mark the state as corrupt, so that this member stops serving, also after a restart."""
        self._quarantine.mark_corrupt(reason)
        if self._quarantine.lost is not None:
            self._consensus.distrust(self._quarantine.lost)

    def persist(self) -> None:
        """Record the verdict, if the disk could not be written before."""
        if self.lost:
            self._quarantine.persist()

    async def receive_verdict(self, peer_id: str, content: bytes) -> bytes:
        """Handle a peer's verdict that this member's state differs, if that peer is the leader."""
        try:
            verdict = decode_verdict(content)
        except UNDECODABLE as error:
            raise InvalidInput("this version cannot decode the result of the state comparison") from error
        if peer_id == self._consensus.status().leader_id:
            self.check_verdict(verdict)
        return b""

    def check_verdict(self, verdict: Verdict) -> None:
        """Accept the leader's verdict only if this member has itself recorded a different hash."""
        machine = self._machine
        hashes = {machine.applied_index: machine.state_hash, **dict(machine.stamps)}
        own = dict(self._digests) if verdict.is_digest else hashes
        if own.get(verdict.index, verdict.right) != verdict.right:
            self.distrust(f"at entry {verdict.index} it differs from the state of a majority of the members")
