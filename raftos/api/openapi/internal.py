"""The routes that raftos' own programs use, and that applications do not need. They are still stable."""

from __future__ import annotations

_BY_CALLER = {
    "members and agents": (
        "agents/enroll agents/sync agents/return seed cluster/join cluster/repair files/groups "
        "files/needed files/stores services/sign_instance stores/has stores/keep stores/read "
        "stores/promote stores/inspect stores/{hash} agents/renew_tokens"
    ),
    "file transfers and backups": (
        "chunks/group chunks/lacking chunks/store files/abandon files/chunks files/claim files/claim_many "
        "files/commit files/commit_many files/part files/restoring files/segment chunks/{hash} "
        "inodes/restore_folder"
    ),
    "mounts": (
        "inodes/change inodes/layout inodes/list inodes/lock inodes/lookup inodes/mkdir inodes/open "
        "inodes/rename inodes/save inodes/unlink inodes/write"
    ),
}

INTERNAL = {f"/v1/{name}": caller for caller, names in _BY_CALLER.items() for name in names.split()}
"""Maps a route's path to its callers."""
