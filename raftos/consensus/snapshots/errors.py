"""Errors from creating and reading snapshots.

Operators see them in `raftos snapshot inspect`. Consensus retries: a follower downloads a corrupt snapshot
again, and a failed creation is repeated later. None leaves a partial result, because a file becomes a
snapshot only once it is complete, verified and durable.
"""

from __future__ import annotations

from raftos.errors import RaftosError


class SnapshotFailed(RaftosError):
    """An I/O error occurred, or the data did not have the declared size. Retry later."""


class CorruptSnapshot(RaftosError):
    """The file is damaged, truncated or not a snapshot."""


class ForeignSnapshot(CorruptSnapshot):
    """The snapshot belongs to another cluster, or its index and term do not match its file name."""


class NewerSnapshot(CorruptSnapshot):
    """The snapshot's format is from a newer version of raftos."""
