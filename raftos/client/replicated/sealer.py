"""Stores the seals of one writer.

A query can change its replica, as with `setdefault`, and a seal of that state would stop every other process.
So a digest from after a query becomes a seal only once a **witness** has computed the same one: a second
replica, which runs no queries. It is kept, so that each command runs only once more.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable

from raftos.client.core import Core
from raftos.client.replicated.digests import Digest, rest_after
from raftos.client.replicated.replica import Replica
from raftos.client.replicated.watchdog import Watchdog
from raftos.errors import Diverged
from raftos.state.domains.replicated import ReplicatedInstance, SealInstance

Replay = Callable[[int, int, Replica | None], Awaitable[Replica]]
"""Given an epoch and a record, advances a replica to that record, or else loads a new one."""


class Sealer:
    """Its methods can run beside the calls of the instance. They raise RaftosError."""

    def __init__(self, core: Core, name: str, watchdog: Watchdog) -> None:
        self._core = core
        self._name = name
        self._watchdog = watchdog
        self._rested_at_s = 0.0
        self._witness: Replica | None = None
        """None while it is in use, so that neither a concurrent call nor a fork finds it half advanced."""

    def rest_s(self) -> float:
        """Return how long the next replay should wait."""
        return self._rested_at_s - time.monotonic()

    async def store(self, replica: Replica, digest: Digest, replay: Replay) -> ReplicatedInstance:
        """Offer a digest as the seal. The instance in the result shows whether it was accepted."""
        await self.verify(replica, digest, replay)
        command = SealInstance(self._name, replica.epoch, digest.seal, previous=replica.digests.passed)
        return await self._core.command(command, ReplicatedInstance)

    async def verify(self, replica: Replica, digest: Digest, replay: Replay) -> None:
        """Raise Diverged, and discard the replica, if a query may have affected the digest and it differs."""
        if replica.digests.is_verified(digest):
            return
        began_s = time.process_time()
        witness = self._witness
        self._witness = None
        try:
            witness = await replay(replica.epoch, digest.seal.number, witness)
            expected = await self._watchdog.run(witness, witness.compute_seal)
        finally:
            self._rested_at_s = rest_after(time.process_time() - began_s)
        if expected != digest.seal:
            replica.is_intact = False
            raise Diverged(
                f"the state of {self._name!r} at record {digest.seal.number} gets no seal, because a replay "
                "gave another state, so this process may have returned wrong results; if a query changed the "
                "state, correct the query; if a command uses a clock or random numbers, upgrade to a "
                "corrected version"
            )
        self._witness = witness
        replica.digests.note_verified(digest)
