"""Backup storage: targets, the repository format, verification and pruning.

Nothing here talks to a cluster, and all of it blocks. `raftos/client/backup` moves data between a cluster
and a repository.
"""
