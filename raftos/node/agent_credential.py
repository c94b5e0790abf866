"""Replaces a running agent's rejected credential, once `RAFTOS_TOKEN_FILE` holds a new token.

That is a join token, or the agent's rotated credential. The token that it has joined with is not used again,
so that a revoked agent stays out. The agent's clients and its lease renewer read the result from a file.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import structlog

from raftos.client.contexts import Target, environment_token_file
from raftos.client.core import Core
from raftos.client.http.token_file import read_token
from raftos.common.durable import write_file
from raftos.config import AgentConfig
from raftos.errors import Denied, Unauthorized
from raftos.host.home import JOIN_TOKEN_ID
from raftos.rpc.agents import ENROLL, Enroll
from raftos.security import keys

ENROLL_TIMEOUT_S = 10.0

_log = structlog.get_logger(__name__)


class AgentCredential:
    """Replaces a rejected credential.

    `folder` is the agent's directory. `wake` is set when `replacement` should be called.
    """

    def __init__(self, config: AgentConfig, folder: Path, wake: asyncio.Event) -> None:
        self._source = environment_token_file()
        self.file = str(Path(config.data_dir, "credential")) if self._source else ""
        self._record = folder / JOIN_TOKEN_ID
        self._wake = wake
        self._is_rejected = False
        self._used_id = self._offered()[0]
        with suppress(OSError):
            self._used_id = self._record.read_text("ascii", "replace")

    def _offered(self) -> tuple[str, str]:
        """Return the id and the text of the token in `RAFTOS_TOKEN_FILE`; both empty if there is none."""
        found = keys.read(read_token(self._source)) if self._source else None
        return (found.id, str(found)) if found else ("", "")

    def on_rejected(self) -> None:
        """Record that the cluster has rejected the credential, and wake the job that replaces it."""
        self._is_rejected = True
        self._wake.set()

    async def replacement(self, config: AgentConfig) -> str:
        """Return a new credential, or "" if none is needed. Raises RaftosError if there is none yet."""
        if not self._is_rejected:
            return ""
        self._is_rejected = False
        token_id, token = self._offered()
        if token_id in {"", self._used_id}:
            raise Unauthorized("RAFTOS_TOKEN_FILE holds no new token")
        target = Target(config.endpoints, token, authority=config.authority)
        core = Core(target, timeout_s=ENROLL_TIMEOUT_S, attempt_timeout_s=ENROLL_TIMEOUT_S / 3)
        try:
            credential = (await core.ask(ENROLL, Enroll(config.member_id, token))).token
        except (Unauthorized, Denied) as error:
            _log.warning("the new token in RAFTOS_TOKEN_FILE is rejected too", reason=error.message)
            self._used_id = token_id
            raise
        finally:
            await core.close()
        self._used_id = token_id
        return credential

    def publish(self, credential: str) -> None:
        """Hand a credential that is saved in the configuration to the clients. Blocks."""
        if self.file and read_token(self.file) != credential:
            try:
                write_file(Path(self.file), credential.encode())
                write_file(self._record, self._used_id.encode())
            except OSError as error:
                _log.warning("cannot store this agent's credential", reason=error.strerror)
