"""Constants on which several layers must agree. The supervisor imports this, so it imports nothing."""

CHUNK_BYTES = 4 * 1024 * 1024
"""The maximum size of a chunk."""
MAX_RESULT_BYTES = 64 * 1024
"""The maximum size of a task's result."""
LEASE_SHARE = 0.8
"""A task's lease as a fraction of the time after which its attempt is lost: the cluster's `down_after_ms`, or
its own `lost_after_ms`. The rest allows for clock drift.
"""
SLOW_SYNC_S = 0.1
"""A journal sync this long counts towards the SLOW_DISK alarm and the replacement of a leader."""
LEASE_GRACE_S = 1.0
"""How long before its lease expires a command is signalled or frozen; at most a quarter of the lease."""
MIN_LEASE_S = 0.3
"""The remaining lease needed to start or thaw an attempt. With less, it would do no work."""
MAX_PAUSE_S = 24 * 3_600.0
"""How long after its lease has expired a frozen attempt is killed."""
