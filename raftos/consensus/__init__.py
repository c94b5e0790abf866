"""Raft consensus with its durable log, snapshots and peer connections."""
