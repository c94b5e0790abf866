"""Repairs the data directory of a member that is not serving. Every step can be repeated after a kill.

    rebuild   move the state aside; the next start replays the newest snapshot and the journal
    rejoin    take a new id and the others' state (`raftos/host/rejoin.py`)

No file is moved before the cluster has admitted the new id. Chunks, volumes and homes stay in place.
"""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TypeVar

import msgspec
import structlog

from raftos.agent.teardown import stop_tasks
from raftos.client.core import Core
from raftos.common.durable import make_folder
from raftos.config import load, save
from raftos.consensus.journal.errors import LogLost
from raftos.encryption.storage import locked
from raftos.errors import Busy, Conflict, NotFound, RaftosError, StartupError, Unavailable
from raftos.host import retained
from raftos.host.rejoin import retire
from raftos.node.copies import repair_endpoints
from raftos.node.directory import own_access, read_secrets
from raftos.node.repair.record import STATE, Repair, RepairRecord
from raftos.rpc.cluster import JOIN, MEMBERS, REPAIR, Join, RequestRepair, ShowMembers

MAJORITY_WAIT_S = 15.0
"""Enough for members that start together. After it the daemon exits, and its next start tries again."""
LOG_S = 60.0
CALL_S = 5.0
RETRY_S = 0.25

Answer = TypeVar("Answer")

_log = structlog.get_logger(__name__)


class Repairer:
    def __init__(self, record: RepairRecord) -> None:
        self._record = record
        self._config = record.config

    async def run(self, damage: StartupError | None) -> bool:
        """Repair `damage`, or finish the pending repair; False on a stop signal. Raises RaftosError."""
        task = asyncio.create_task(self._repair(damage))
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        await asyncio.wait([task])
        if not task.cancelled():
            task.result()
        return not task.cancelled()

    async def _repair(self, damage: StartupError | None) -> None:
        """Lock the data directory, get a permit for new damage, and carry out the pending repair."""
        record = self._record
        data = self._record.data
        try:
            make_folder(data)
            with locked(data, f"another daemon uses the data directory {data}; stop it first"):
                if damage is not None:
                    await self._begin(damage)
                repair = record.pending
                assert repair is not None
                if missing := record.missing_mount():
                    raise StartupError(missing)
                _log.warning(
                    "repairing this member", by="rejoin" if repair.new_id else "rebuild", reason=repair.reason
                )
                if repair.new_id:
                    await self._rejoin(
                        repair, repair.new_id, is_resumed=not (damage or record.is_due.is_set())
                    )
                else:
                    retained.keep_damaged(data, STATE, repair.label)
                await asyncio.to_thread(record.finish, repair)
        except (RaftosError, OSError) as error:
            if record.pending or damage is None:
                raise StartupError(
                    f"the repair of this member is not finished: {error}; start it again, or if that "
                    "persists use `raftos start --rejoin`"
                ) from error
            raise StartupError(f"{damage.message}. It was not repaired automatically: {error}") from error

    async def _begin(self, damage: StartupError) -> None:
        """Get the leader's permit, and record the repair. Raises RaftosError if it is not allowed."""
        rejoins = isinstance(damage, LogLost)
        if obstacle := self._record.obstacle(rejoins=rejoins):
            raise StartupError(obstacle)
        async with self._client() as core:
            if rejoins:
                await self._check_address(core)
            permit = await _retry(lambda: core.ask(REPAIR, RequestRepair(self._config.member_id, rejoins)))
        self._record.begin(damage.message.partition(";")[0], permit.role, rejoins=rejoins)

    async def _check_address(self, core: Core) -> None:
        """Raise StartupError if this member last ran at another address.

        Without a journal, only the address tells a member from a copy whose original is stopped.
        """
        config = self._config
        for each in (await _retry(lambda: core.ask(MEMBERS, ShowMembers()))).items:
            if each.id == config.member_id and each.peer_address not in {"", config.effective_peer_address}:
                raise StartupError(f"it last ran at {each.peer_address}, so this directory may be a copy")

    async def _rejoin(self, repair: Repair, new_id: str, *, is_resumed: bool) -> None:
        """Replace this member's id by `new_id` in the cluster, and move its damaged data aside."""
        config = self._config
        data = self._record.data
        file = self._record.config_file
        stored = load(file)  # Without the overrides from the environment.
        ran_here = await asyncio.to_thread(stop_tasks, data) or self._record.is_due.is_set()
        async with self._client() as core:
            if is_resumed:
                with suppress(NotFound):  # The old id is already removed.
                    await _retry(lambda: core.ask(REPAIR, RequestRepair(repair.member_id, rejoins=True)))
            await _retry(lambda: retire(core, repair.member_id, config.name, ran_here=ran_here))
            join = Join(
                new_id, config.name, config.effective_peer_address, config.effective_endpoint, repair.role
            )
            joined = await _retry(lambda: core.ask(JOIN, join))
        voters = retained.accept_join(joined, new_id, config.name, data, is_settled=config.plaintext)
        retained.keep_damaged(data, retained.MEMBERSHIP, repair.label)
        retained.keep_storage_id(stored, data)
        retained.update_seat(file, new_id)
        new = msgspec.structs.replace(stored, member_id=new_id, voters=voters, joined=True)
        if (
            new.effective_endpoint != stored.effective_endpoint
        ):  # A founder's came from its entry in `voters`.
            new = msgspec.structs.replace(new, advertised_endpoint=stored.effective_endpoint)
        save(file, new)

    @asynccontextmanager
    async def _client(self) -> AsyncIterator[Core]:
        """Open a client of the other members for the block. Raises StartupError if none is known."""
        config = self._config
        authority = ""
        known = dict.fromkeys(repair_endpoints(config, self._record.contents.peers))
        if not (endpoints := tuple(each for each in known if each and each != config.effective_endpoint)):
            raise StartupError("it knows no other member")
        secrets = read_secrets(Path(config.secret_file))
        if config.tls:
            from raftos.security.certificates import Authority  # Slow to import.

            authority = Authority(secrets[0]).pem  # The second secret may be retired.
        core = Core(own_access(endpoints, secrets[0], authority), timeout_s=CALL_S, attempt_timeout_s=CALL_S)
        try:
            yield core
        finally:
            await core.close()


async def _retry(call: Callable[[], Awaitable[Answer]]) -> Answer:
    """Repeat a call to the cluster until it succeeds, or has failed for `MAJORITY_WAIT_S`.

    `Busy` restarts that time: another repair or a join comes first, and the leader limits how long those
    take.
    """
    logged_s = busy_s = time.monotonic()
    while True:
        try:
            return await call()
        except (Conflict, Unavailable) as error:
            now_s = time.monotonic()
            busy_s = now_s if isinstance(error, Busy) else busy_s
            if now_s - busy_s > MAJORITY_WAIT_S:
                raise
            if now_s - logged_s > LOG_S:
                logged_s = now_s
                _log.warning("the repair is waiting", reason=error.message)
        await asyncio.sleep(RETRY_S)
