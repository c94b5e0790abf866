"""Evicts the job caches of this node's task users, and removes their homes once those are empty.

A task can put links into its home, so a cache is cleaned by a process with the uid of its owner.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import structlog

from raftos.agent import programs
from raftos.agent.accounts import UID_RANGE, Account
from raftos.agent.settings import Settings
from raftos.agent.supervisor import user_names
from raftos.agent.supervisor.commands import is_own_folder
from raftos.agent.supervisor.spawn import SHELL_PATH, User, user
from raftos.launcher.eviction import DOWNLOADS, INTERRUPTED, UNUSED_S, UV_LOCK, cache_root

EVICT_TIMEOUT_S = 1_800
_EMPTY_CACHE = {".cache", ".cache/raftos"} | {
    f".cache/raftos/{name}" for name in ("jobs", "files", "unsynced", "unsynced.lock", UV_LOCK, INTERRUPTED)
}

_log = structlog.get_logger(__name__)


class CacheCleaner:
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._running: dict[str, int] = {}
        self._recent: set[int] = set()
        """The uids that have had an attempt since the last round."""
        self._reported: set[Path] = set()

    def watch(self, run: str, account: Account | None) -> None:
        """Record that an attempt uses this account, so that its home is not removed."""
        if account and account.uid:
            self._running[run] = account.uid
            self._recent.add(account.uid)

    def forget(self, run: str) -> None:
        self._running.pop(run, None)

    async def run(self) -> None:
        """Evict old entries from each account's job cache, and remove the unused homes."""
        for account in await asyncio.to_thread(self._accounts):
            try:
                await self._evict(account)
                if Path(account.home).parent == Path(self._settings.accounts.homes):
                    self._remove_if_unused(account)
            except (OSError, subprocess.SubprocessError) as error:
                reason = getattr(error, "stderr", None) or str(error)
                _log.warning("cannot clean a job cache", home=account.home, reason=reason[-500:])
        self._recent = set(self._running.values())

    def _accounts(self) -> list[User]:
        """Return the system users under which this node's tasks may have run."""
        accounts = self._settings.accounts
        found = []
        for name in {self._settings.user, *accounts.existing.values()}:
            with suppress(KeyError, OSError):
                found.append(user(name))
        with suppress(FileNotFoundError):
            if accounts.uid_base and is_own_folder(accounts.homes):
                owners = {str(home): home.lstat().st_uid for home in Path(accounts.homes).iterdir()}
                uids = range(accounts.uid_base, accounts.uid_base + UID_RANGE)
                found += [User(str(uid), uid, uid, [], home) for home, uid in owners.items() if uid in uids]
        return found

    async def _evict(self, account: User) -> None:
        """Run the launcher's cache eviction as the account's user, if the cache has entries."""
        root = cache_root(self._settings.task_env.get("XDG_CACHE_HOME"), Path(account.home))
        jobs = self._settings.jobs
        if jobs is None or not await asyncio.to_thread(_has_entries, root, account.uid):
            return
        ids = {"user": account.uid, "group": account.gid, "extra_groups": account.groups}
        if command := jobs.eviction_command(root):
            env = {"PATH": SHELL_PATH, "HOME": account.home, **self._settings.task_env}
            await programs.run(
                command, EVICT_TIMEOUT_S, env=env, cwd="/", **({} if account.uid == os.geteuid() else ids)
            )

    def _remove_if_unused(self, account: User) -> None:
        """Remove a home that has only an empty cache. It does not yield, so no task starts meanwhile."""
        home = Path(account.home)
        if account.uid in self._recent or time.time() - home.lstat().st_mtime < UNUSED_S:
            return
        for parent, folders, files in os.walk(home):
            for path in (Path(parent, name) for name in (*folders, *files)):
                if str(path.relative_to(home)) not in _EMPTY_CACHE or path.is_symlink():
                    if home not in self._reported:
                        self._reported.add(home)
                        _log.info("an idle home has its user's files, and is never deleted", home=str(home))
                    return
        shutil.rmtree(home)
        for kind in ("passwd", "group"):
            (home.parent / user_names.DIRECTORY / f"{account.uid}.{kind}").unlink(missing_ok=True)


def _has_entries(root: Path, uid: int) -> bool:
    """Return whether the cache at `root` belongs to `uid` and has anything to evict."""
    with suppress(OSError):
        patterns = ("jobs/*", "files/*", DOWNLOADS, "*.old")
        return root.stat().st_uid == uid and any(any(root.glob(each)) for each in patterns)
    return False
