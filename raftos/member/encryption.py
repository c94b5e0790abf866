"""What the replicated state says about the members' encryption at rest, and this member's record in it."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from functools import partial

from raftos.consensus.base import Consensus
from raftos.consensus.links.handshake import Encryption
from raftos.errors import RaftosError, Unreachable
from raftos.levels import REQUIRED_ENCRYPTION_SINCE
from raftos.member.reads import StateReads
from raftos.member.writes import WritePath
from raftos.state.domains.agents import ENCRYPTED
from raftos.state.domains.agents.domain import with_id
from raftos.state.domains.members import ENCRYPTION_REQUIRED, RecordDisk, disks
from raftos.state.machine import Machine


class ClusterEncryption:
    """One member's view of the setting "encryption is required", and of all disks. `own` is its own."""

    def __init__(
        self,
        consensus: Consensus,
        machine: Machine,
        reads: StateReads,
        writes: WritePath,
        own: Encryption | None,
    ) -> None:
        self._own = own or Encryption()
        self._consensus = consensus
        self._machine = machine
        self._reads = reads
        self._writes = writes

    @property
    def is_required(self) -> bool:
        return bool(self._machine.tallies.get(ENCRYPTION_REQUIRED))

    def encrypted_ids(self) -> set[str]:
        """Return the ids of the encrypted members, also of those that are down. Raises NotReady."""
        status = self._consensus.status()
        return self._reads.read_now(partial(_encrypted_among, (*status.voters, *status.learners)))

    def known_encrypted_ids(self) -> set[str]:
        """Like `encrypted_ids`, but empty if the state cannot be read, which an alarm reports."""
        try:
            return self.encrypted_ids()
        except RaftosError:
            return set()

    def check_recipient(self, member_id: str) -> None:
        """Raise Unreachable unless another member may get chunks.

        Its record would not do, because it may have restarted without its key. Only a link proves that the
        current process has passed the handshake (`consensus/encryption.py`).
        """
        if self.is_required and member_id not in self._consensus.status().connected:
            raise Unreachable(f"member {member_id} is not connected, so its encryption at rest is unknown")

    async def record(self, deadline: float) -> None:
        """Record this registered member's disk, unless the state is up to date. Raises RaftosError."""
        if self._machine.level < REQUIRED_ENCRYPTION_SINCE:
            return
        own_id = self._consensus.status().member_id
        known = self._reads.read_now(disks.recorded).get(own_id)
        if known is None and own_id not in self.encrypted_ids():
            known = "undeclared"
        if known != self._own.disk:
            command = RecordDisk(own_id, self._own.disk, self._own.is_encrypted_founder)
            await self._writes.submit_own(command, deadline)


def _encrypted_among(member_ids: Iterable[str], db: sqlite3.Connection) -> set[str]:
    """Select the encrypted members. One without a record, as during an upgrade, has at most a label."""
    recorded = disks.recorded(db)

    def is_encrypted(member_id: str) -> bool:
        if member_id in recorded:
            return recorded[member_id] == "encrypted"
        node = with_id(db, member_id)
        return node is not None and ENCRYPTED in node.labels

    return set(filter(is_encrypted, member_ids))
