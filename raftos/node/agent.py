"""The daemon of an agent: a node that runs tasks but is not a member. A few members serve hundreds.

An agent stores no cluster state and listens on no port. Its heartbeats long-poll a member, so it receives
updates immediately, even behind a firewall. It saves the members' endpoints to find the cluster after a
restart.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog

from raftos.agent.agent import Agent
from raftos.agent.calls import CallHandler
from raftos.agent.heartbeats import RETRY_S, first_of
from raftos.agent.lease_renewer import AUTHORITY_FILE, save_endpoints
from raftos.agent.load_sampler import SAMPLE_INTERVAL_S, LoadSampler
from raftos.agent.router import NodeRouter
from raftos.agent.shutdown import is_node_ending, stop_remaining_tasks, stop_slow_tasks
from raftos.client.cluster_status import shows_quorum
from raftos.client.contexts import Target
from raftos.client.core import Core
from raftos.common.background import Jobs
from raftos.common.durable import write_file
from raftos.config import AgentConfig, save
from raftos.config.env import apply_overrides
from raftos.errors import NotReady, RaftosError
from raftos.node.agent_credential import AgentCredential
from raftos.node.directory import lock_directory
from raftos.node.local_agent import HEARTBEAT_TIMEOUT_S, load_of, settings_of
from raftos.rpc.cluster import STATUS, ShowStatus

REFRESH_MEMBERS_S = 30.0
"""How often the agent refreshes its list of members, unless a response shows a change earlier."""

_log = structlog.get_logger(__name__)


async def serve_tasks(config: AgentConfig, file: Path) -> None:
    """Run the agent until SIGTERM or SIGINT. Raises StartupError.

    With `drain_timeout_s` it drains first, unless a second signal arrives. After the agent exits, its
    remaining tasks keep running until their leases expire. If its container or host ends too, it stops them.
    """
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    # Shuffle the endpoints, so that agents spread over the members.
    endpoints = tuple(random.sample(config.endpoints, len(config.endpoints)))
    changed = asyncio.Event()
    credential = AgentCredential(config, file.parent, changed)
    access = Target(endpoints, config.token, authority=config.authority, token_file=credential.file)
    core = Core(
        access,
        timeout_s=HEARTBEAT_TIMEOUT_S,
        attempt_timeout_s=HEARTBEAT_TIMEOUT_S,
        on_members=changed.set,
        on_rejected=credential.on_rejected,
    )
    data = Path(config.data_dir)
    probe = LoadSampler()
    lock = lock_directory(data, f"another agent uses {data}; stop it first, or choose another directory")
    credential.publish(config.token)
    effective = apply_overrides(config)
    settings = settings_of(effective, data, "", access)
    saved = SavedAccess(core, config, file, credential)
    agent = Agent(
        settings, core, data / "agent", lambda: load_of(probe), rotation_steps=[saved.renew_authority]
    )
    router = NodeRouter(config.name, agent, core, access)
    calls = CallHandler(router.served, access)
    agent.heartbeats.on_calls = calls.take
    probe.count_tasks_with(lambda: agent.running)
    jobs = Jobs()
    jobs.start("agent", agent.run, retry_s=RETRY_S)
    jobs.start("member list", lambda: saved.follow_members(changed))
    jobs.every(SAMPLE_INTERVAL_S, "load sampling", probe.sample)
    _log.info("serving tasks", cluster=config.cluster)
    try:
        await _wait_for_stop(agent, stop, effective.ready_file)
        stop.clear()
        if is_ending := await is_node_ending():
            jobs.start("shutdown", lambda: stop_slow_tasks(agent, effective.drain_timeout_s))
        if effective.drain_timeout_s:
            await _drain(agent, stop, effective.drain_timeout_s)
        if is_ending:
            await stop_remaining_tasks(agent)
    finally:
        await jobs.stop()
        await calls.close()
        await router.close()
        await core.close()
        os.close(lock)


async def _wait_for_stop(agent: Agent, stop: asyncio.Event, ready_file: str | None) -> None:
    """Wait for `stop`. The ready file exists from the agent's registration until then."""

    def mark(*, is_ready: bool) -> None:
        """Create or delete the ready file, if one is configured."""
        try:
            if ready_file:
                Path(ready_file).unlink(missing_ok=True)
                if is_ready:
                    Path(ready_file).touch(exist_ok=False)
        except OSError as error:
            _log.warning("cannot update ready_file", path=ready_file, reason=error.strerror)

    mark(is_ready=False)
    stopping = asyncio.create_task(_wait(stop))
    await first_of(stopping, agent.heartbeats.registered.wait())
    mark(is_ready=not stop.is_set())
    await stopping
    mark(is_ready=False)


async def _wait(event: asyncio.Event) -> None:
    await event.wait()


async def _drain(agent: Agent, stop: asyncio.Event, timeout_s: int) -> None:
    """Drain the agent until its tasks have ended, the timeout passes, or `stop` is set."""
    _log.info("draining before exit", tasks=agent.running, timeout_s=timeout_s)
    draining = asyncio.create_task(agent.heartbeats.drain())
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await first_of(draining, stop.wait())
    finally:
        draining.cancel()
    if agent.running:
        _log.warning("exiting before the drain has finished", tasks=agent.running)


class SavedAccess:
    """Saves the endpoints, the CAs and the credential, for the next start and for the lease renewer."""

    def __init__(self, core: Core, config: AgentConfig, file: Path, credential: AgentCredential) -> None:
        self._core = core
        self._credential = credential
        self._config = config
        self._file = file
        self._folder = Path(config.data_dir, "agent")
        self._endpoints = set(config.endpoints)
        self._renewer_authority = ""
        self._saving = asyncio.Lock()

    async def follow_members(self, changed: asyncio.Event) -> None:
        """Keep the members' endpoints and the credential current and saved, until cancelled."""
        given = self._config.endpoints
        saved = None
        while True:
            changed.clear()
            with suppress(RaftosError):
                await self._replace_credential()
                status = await self._core.ask(STATUS, ShowStatus())
                members = {node.endpoint for node in status.nodes if node.role != "agent" and node.endpoint}
                if not shows_quorum(status):  # A minority may not know the newest members.
                    members |= self._endpoints
                # The endpoint that has responded stays as the last choice: the advertised ones may not work.
                pool = self._core.open_pool()
                found = {*members, pool.pick().address.url} if members else self._endpoints
                if found != self._endpoints:
                    pool.set_members(sorted(members))
                    pool.add_members(sorted(found))
                    self._endpoints = found
                await self._save()
                endpoints = [*given, *sorted(found)]
                if found != saved and await asyncio.to_thread(save_endpoints, self._folder, endpoints):
                    saved = found
            await asyncio.sleep(RETRY_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(REFRESH_MEMBERS_S):
                    await changed.wait()

    async def _replace_credential(self) -> None:
        """Save and publish a new credential, if the current one was rejected and a token is there."""
        if token := await self._credential.replacement(self._config):
            async with self._saving:
                self._config = msgspec.structs.replace(self._config, token=token)
                await asyncio.to_thread(save, self._file, self._config)
            await asyncio.to_thread(self._credential.publish, token)
            _log.info("this agent has replaced its credential")

    async def renew_authority(self) -> None:
        """Download the CAs now, and save them. Raises RaftosError, OSError."""
        address = self._core.open_pool().pick().address
        if address.trust:
            try:
                await address.trust.update(address.host, address.port)
            except OSError as error:
                raise NotReady(f"cannot download the CAs from {address.url}: {error}") from error
            await self._save()

    async def _save(self) -> None:
        """Save changed endpoints and CAs in the configuration, and the CAs also for the lease renewer."""
        async with self._saving:
            authority = self._core.trust.authority
            if self._endpoints != set(self._config.endpoints) or authority != self._config.authority:
                endpoints = tuple(sorted(self._endpoints))
                config = msgspec.structs.replace(self._config, endpoints=endpoints, authority=authority)
                await asyncio.to_thread(save, self._file, config)
                self._config = config
            if authority != self._renewer_authority:
                with suppress(OSError):  # The supervisor may not have created its directory yet.
                    await asyncio.to_thread(write_file, self._folder / AUTHORITY_FILE, authority.encode())
                    self._renewer_authority = authority
