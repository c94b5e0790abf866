"""Renews the credentials on this node when the cluster secret is rotated.

A process's environment cannot change, so an attempt's new tokens go into files that only its user can read
(`layout.renewed_token_file`). The launcher and the SDK prefer those to the variables. The directory belongs
to the daemon.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from raftos.agent.attempts import Allocation, attempt_of, run_of
from raftos.agent.certificates import replace_file
from raftos.agent.heartbeats import Cluster
from raftos.agent.settings import Settings
from raftos.agent.supervisor.commands import make_scratch
from raftos.agent.supervisor.spawn import user
from raftos.errors import NotFound, Unavailable
from raftos.launcher import layout
from raftos.rpc.agents import RENEW_TOKENS, HeldTokens, RenewTokens
from raftos.security import keys

REPORT_S = 3.0
"""During a rotation, the request is repeated, because a restarted member has forgotten it."""


def tokens_digest(variables: Mapping[str, str]) -> str:
    """Return a digest of the tokens among the leader's variables for an attempt; empty if it has none."""
    tokens = [variables[name] for name in layout.TOKEN_VARIABLES if name in variables]
    return keys.digest_of(tokens) if tokens else ""


class TaskTokens:
    """`steps` renew what else on this node depends on the secret."""

    def __init__(
        self, settings: Settings, cluster: Cluster, steps: Sequence[Callable[[], Awaitable[None]]]
    ) -> None:
        self._settings = settings
        self._cluster = cluster
        self._steps = steps
        self._running: dict[str, Allocation] = {}
        self._announced: tuple[str, ...] = ()
        self._finished: tuple[str, ...] = ()
        self.due = asyncio.Event()

    def watch(self, run: str, allocation: Allocation) -> None:
        """Include an attempt in the renewals of tokens."""
        self._running[run] = allocation

    def forget(self, run: str) -> None:
        self._running.pop(run, None)

    def note_secrets(self, secret_ids: tuple[str, ...]) -> None:
        """Schedule a renewal if a heartbeat's response lists different cluster secrets than the last."""
        if secret_ids != self._announced:
            if self._announced or self._running or len(secret_ids) > 1:
                self.due.set()
            self._announced = secret_ids

    async def renew(self) -> float | None:
        """Renew the credentials, and return the seconds until the next call, if one is needed.

        Raises RaftosError, OSError.
        """
        if not self._announced:
            return None
        with suppress(Unavailable, NotFound):  # Members are restarting, or this one is older.
            await self._renew()
        return REPORT_S if len(self._announced) > 1 or self._finished != self._announced else None

    async def _renew(self) -> None:
        """Fetch and install the attempts' tokens, then run the other steps if the secrets have changed."""
        held = tuple(HeldTokens(attempt_of(run), each.tokens_digest) for run, each in self._running.items())
        response = await self._cluster.ask(RENEW_TOKENS, RenewTokens(self._settings.id, held, self._finished))
        for each in response.attempts:
            run = run_of(each.attempt.task, each.attempt.attempt)
            if allocation := self._running.get(run):
                await asyncio.to_thread(self._install, run, allocation, each.tokens)
        if response.secret_ids != self._finished:
            for step in self._steps:
                await step()
            self._finished = response.secret_ids

    def _install(self, run: str, allocation: Allocation, tokens: Mapping[str, str]) -> None:
        """Write an attempt's renewed tokens to files that only its user can read."""
        folder = Path(self._settings.work, run + layout.TOKENS_SUFFIX)
        if not folder.exists():
            if tokens_digest(tokens) == allocation.tokens_digest:
                return
            make_scratch(str(folder), user(None))
        folder.chmod(0o711)
        assert allocation.account is not None
        uid = allocation.account.uid or user(allocation.account.user).uid
        for name in tokens.keys() & layout.TOKEN_VARIABLES:
            replace_file(folder / name, tokens[name].encode(), 0o400, uid)
