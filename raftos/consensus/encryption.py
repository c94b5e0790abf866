"""Decides which peers may get this member's entries and snapshots, by their encryption at rest.

A member that requires encryption has no link with a peer that is neither encrypted nor declared plaintext. It
requires encryption if the replicated setting does. A new cluster has no state yet, so an encrypted founder
requires it from its first start.
"""

from __future__ import annotations

from collections.abc import Callable

from raftos.config import Config
from raftos.consensus.base import Unencrypted
from raftos.consensus.links.handshake import Encryption
from raftos.consensus.raft.guard import FIRST_INDEX
from raftos.consensus.startup import Opened
from raftos.state.domains.members import ENCRYPTION_REQUIRED, DiskState
from raftos.state.recovery import RESTORED


class EncryptionGate:
    """One member's side of the rule. `disk` is the state of its own data directory.

    `stop` is called with the error if the cluster turns out to exclude this member.
    """

    def __init__(
        self, config: Config, opened: Opened, disk: DiskState, stop: Callable[[Unencrypted], None]
    ) -> None:
        self._stop = stop
        self._name = config.name
        self._machine = opened.machine
        self.disk = disk
        self.is_encrypted_founder = disk == "encrypted" and not config.joined and _is_first_start(opened)

    @property
    def is_required(self) -> bool:
        """Whether the replicated setting requires encryption. It never becomes false again."""
        return bool(self._machine.tallies.get(ENCRYPTION_REQUIRED))

    def claim(self) -> Encryption:
        """Return what this member advertises in a handshake."""
        return Encryption(self.disk, self.is_required, self.is_encrypted_founder)

    def objection(self, peer: Encryption) -> str | None:
        """Return why this member may not have a link with an authenticated peer, or None."""
        # A founder that starts late must not stop a cluster that has been serving without it.
        if peer.is_required or (peer.is_encrypted_founder and not self._machine.level):
            self.stop_if_undeclared()
        if _refuses(self.claim(), peer):
            return "it has no key for encryption at rest, and was not given --plaintext"
        if _refuses(peer, self.claim()):
            return "it requires encryption at rest; give this member a key or --plaintext"
        return None

    def stop_if_undeclared(self) -> None:
        """Stop this member unless it is encrypted or declared plaintext."""
        if self.disk == "undeclared":
            self._stop(
                Unencrypted(
                    f"the cluster requires encryption at rest, but {self._name} would store its data "
                    "unencrypted; run `raftos encryption enable` on this host, or allow that with "
                    "--plaintext (the setting `plaintext`)"
                )
            )


def _refuses(sender: Encryption, receiver: Encryption) -> bool:
    return (sender.is_required or sender.is_encrypted_founder) and receiver.disk == "undeclared"


def _is_first_start(opened: Opened) -> bool:
    """Whether this member has no entry of its cluster yet, which may start from a restored state."""
    machine = opened.machine
    is_new_state = not machine.level or bool(machine.tallies.get(RESTORED))
    return is_new_state and opened.journal.last_index <= max(machine.applied_index, FIRST_INDEX)
