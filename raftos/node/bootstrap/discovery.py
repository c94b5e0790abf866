"""The bootstrap loop: from start options to the configuration of a cluster member.

| the directory                                   | action                                        |
|-------------------------------------------------|-----------------------------------------------|
| holds a member                                  | update its addresses, and start the daemon    |
| is empty                                        | poll the seeds until it belongs to a cluster  |
| holds a removed member, in the same incarnation | wait until stopped                            |
| holds a removed member, in a new incarnation    | delete the membership, and continue as empty  |

Meanwhile `api/bootstrap.py` serves in place of the API. There is no timeout: DNS names may not resolve for
half a minute after a host starts, and a quorum may be offline for days.

If the cluster knows this member's name under another id, the member has lost its data. The old id is removed
once it is marked down. While it still responds, two hosts share the name, and this one waits.
"""

from __future__ import annotations

import asyncio
import signal
import time
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import structlog

from raftos.agent.teardown import stop_tasks
from raftos.api.bootstrap import BootstrapApp
from raftos.api.server import Port, Server
from raftos.client.contexts import Target
from raftos.client.core import Core
from raftos.config import Config, Start, Voter
from raftos.encryption.storage import (
    declare_plaintext,
    is_declared_plaintext,
    will_encrypt,
)
from raftos.errors import REJOIN_ADVICE, Busy, Conflict, NotEnabled, RaftosError, StartupError
from raftos.host.rejoin import retire
from raftos.host.retained import accept_join
from raftos.node.bootstrap import decision
from raftos.node.bootstrap.folder import Folder
from raftos.node.bootstrap.seeds import SeedClient
from raftos.node.directory import own_access, read_secrets
from raftos.node.repair.mounts import unmounted
from raftos.rpc.cluster import (
    JOIN,
    MEMBERS,
    STATUS,
    Join,
    Joined,
    Known,
    Seed,
    ShowMembers,
    ShowStatus,
)

if TYPE_CHECKING:
    from raftos.node.member_tls import MemberTls

ROUND_S = 0.2
CALL_S = 10.0
"""The timeout of a join request, which may wait for another membership change."""
UNRESPONSIVE_S = 5.0
"""How long a member that joined but never ran must be unresponsive before its id may be replaced.

A timeout is needed because the leader never marks such a member as down.
"""
SECRET_MISMATCH_S = 3.0
"""How long all seeds may reject this member's secret before startup fails; a rotation may be in progress."""

_log = structlog.get_logger(__name__)


async def find_cluster(start: Start, folder: Folder, port: Port) -> Config | None:
    """Find or create the cluster; return the member's configuration, or None on a stop signal.

    Raises StartupError.
    """
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    secrets = read_secrets(Path(start.secret_file))
    with folder.exclusively():
        search = asyncio.create_task(_search(start, secrets, folder, port))
        stopped = asyncio.create_task(stop.wait())
        await asyncio.wait([search, stopped], return_when=asyncio.FIRST_COMPLETED)
        stopped.cancel()
        if not search.done():
            search.cancel()
            await asyncio.wait([search])
            return None
        return search.result()


async def _search(start: Start, secrets: Sequence[bytes], folder: Folder, port: Port) -> Config:
    """Return the directory's configuration, bootstrapping or joining a cluster first if it has none."""
    # Slow to import.
    from raftos.node.member_tls import MemberTls
    from raftos.security.certificates import Authority

    member_tls = MemberTls(folder.preview(), secrets)
    # Only the token's own CA is trusted, because the second secret may be retired.
    access = own_access((start.endpoint,), secrets[0], Authority(secrets[0]).pem)
    if folder.config() is None:  # It gets a new id, under which it could not stop the tasks of an old one.
        ran_here = await asyncio.to_thread(stop_tasks, folder.data)
        folder.stopped_id = folder.own_id() if ran_here else None
    if folder.must_rejoin:
        folder.set_aside()
    folder.record_seeds()
    if start.plaintext:
        declare_plaintext(folder.data)
    config = folder.config()
    # The other empty seeds take part in a restore by joining the first.
    should_restore = config is not None or start.advertise == start.seeds[0]
    if config is not None:
        await _check_secret(start, access, config)
        config = folder.update_addresses(config)
    else:
        config = await _bootstrap(start, secrets, folder, port, member_tls, access)
    if (restore := folder.pending_restore()) is not None:
        from raftos.node.bootstrap.restore import start_sending_contents

        start_sending_contents(restore, folder, access, len(start.seeds))
    elif start.restore is not None and should_restore:
        _log.warning(
            "ignoring --restore-from, because the cluster already exists; a restore needs empty seeds",
            target=start.restore.target,
        )
    return config


async def _bootstrap(
    start: Start,
    secrets: Sequence[bytes],
    folder: Folder,
    port: Port,
    member_tls: MemberTls,
    access: Target,
) -> Config:
    """Serve the bootstrap API until this member has found its cluster, and return its configuration."""
    bootstrapper = Bootstrapper(start, folder, access)
    authorities = member_tls.certificates.authorities_pem
    app = BootstrapApp(bootstrapper.seed, lambda: bootstrapper.reason, secrets, authorities)
    with port.open() as listener:
        server = Server(app, listener, member_tls.api_context)
        server.start()
        try:
            if folder.is_removed:
                await bootstrapper.wait_if_removed()
            folder.discard_interrupted_restore()
            config = await bootstrapper.discover()
            await server.drain()
            return config
        finally:
            await server.close()
            await bootstrapper.close()


async def _check_secret(start: Start, access: Target, config: Config) -> None:
    """Raise StartupError if the seeds reject this member's secret, rather than run in isolation."""
    seeds = SeedClient(start, access)
    began_s = time.monotonic()
    try:
        while reason := decision.other_secret(await seeds.ask_seeds(), config.member_id):
            if time.monotonic() - began_s > SECRET_MISMATCH_S:
                raise StartupError(reason)
            await asyncio.sleep(ROUND_S)
    finally:
        await seeds.close()


class Bootstrapper:
    """Discovers the cluster for an empty directory. `reason` says what it is waiting for."""

    def __init__(self, start: Start, folder: Folder, access: Target) -> None:
        self.reason = "it is discovering its cluster"
        self._start = start
        self._folder = folder
        self._access = access
        self._seeds = SeedClient(start, access)
        self._own_id = ""
        self._unresponsive_since: dict[str, float] = {}
        """Member id -> monotonic time since which it has been unresponsive, for members with our name."""
        self._mismatch_since: float | None = None

    def seed(self) -> Seed:
        """Return this member's bootstrap state, as reported to the other seeds."""
        start = self._start
        return Seed(
            state="waiting" if self._own_id else "removed",
            id=self._own_id,
            name=start.name,
            peer_address=start.peer_address,
            endpoint=start.endpoint,
            seeds=start.seeds,
            restores=start.restore is not None,
            may_bootstrap=start.may_bootstrap,
            encrypted=will_encrypt(self._folder.data),
            allows_plaintext=is_declared_plaintext(self._folder.data),
        )

    async def close(self) -> None:
        await self._seeds.close()

    async def wait_if_removed(self) -> None:
        """Reset a removed member if its host has since been replaced, so it can rejoin; else wait forever."""
        if self._start.incarnation and not self._folder.belonged_in_this_incarnation():
            self._folder.forget()
            return
        self._wait(
            f"{self._start.name} was removed from the cluster; {REJOIN_ADVICE}. So does a start with "
            "another --incarnation, as in a new pod"
        )
        await asyncio.Event().wait()

    async def discover(self) -> Config:
        """Poll the seeds until this member belongs to a cluster. Raises StartupError."""
        self._own_id = self._folder.unused_id()
        while True:
            own = self.seed()
            responses = await self._seeds.ask_all(own)
            if (config := await self._execute(decision.decide(own, responses))) is not None:
                return config
            await asyncio.sleep(ROUND_S)

    async def _execute(self, step: decision.Step) -> Config | None:
        """Execute a bootstrap step; return the configuration, or None to keep polling."""
        if not isinstance(step, decision.Abort):
            self._mismatch_since = None
        match step:
            case decision.KeepPolling(reason):
                self._wait(reason)
            case decision.Abort(reason):
                self._fail_if_persistent(reason)
            case decision.Bootstrap(founders):
                voters = tuple(Voter(**msgspec.structs.asdict(each)) for each in founders)
                _log.info("bootstrapping a cluster", members=[each.name for each in voters])
                return await self._create_cluster(voters)
            case decision.Follow(member):
                voters = tuple(Voter(**msgspec.structs.asdict(each)) for each in member.founders)
                return self._folder.save_membership(member.cluster, member.cluster_id, voters, joined=False)
            case decision.Join(hosts):
                return await self._join(hosts)
        return None

    async def _create_cluster(self, voters: tuple[Voter, ...]) -> Config:
        """Save the membership of a new cluster with these voters, restoring a backup if requested."""
        cluster = self._start.cluster
        cluster_id = str(uuid.uuid4())
        if (restore := self._start.restore) is not None:
            from raftos.node.bootstrap.restore import restore_state

            self._wait(f"it is restoring the state from {restore.target}")
            config = self._folder.new_config(cluster, cluster_id, self._own_id, voters, joined=False)
            await asyncio.to_thread(restore_state, restore, self._folder, config)
        return self._folder.save_membership(cluster, cluster_id, voters, joined=False)

    def _wait(self, reason: str) -> None:
        """Record what the bootstrap waits for, and log it if it has changed."""
        if reason != self.reason:
            _log.info("waiting", reason=reason)
        self.reason = reason

    def _fail_if_persistent(self, reason: str) -> None:
        """Raise StartupError once the seeds have rejected the secret for `SECRET_MISMATCH_S`."""
        self._wait(reason)
        now_s = time.monotonic()
        self._mismatch_since = self._mismatch_since or now_s
        if now_s - self._mismatch_since > SECRET_MISMATCH_S:
            raise StartupError(reason)

    # Joining an existing cluster.

    async def _join(self, hosts: Sequence[str]) -> Config | None:
        """Join the cluster of these hosts, replacing this member's former id; None to retry later."""
        endpoints = tuple(f"https://{host}" for host in hosts)
        core = Core(
            msgspec.structs.replace(self._access, endpoints=endpoints),
            timeout_s=CALL_S,
            attempt_timeout_s=CALL_S,
        )
        try:
            await core.find_majority()
            for other in (await core.ask(MEMBERS, ShowMembers())).items:
                if other.name == self._start.name and other.id != self._own_id:
                    if not await self._is_gone(core, other):
                        return None
                    _log.info("replacing this member's previous id", id=other.id)
                    await retire(core, other.id, other.name, ran_here=other.id == self._folder.stopped_id)
            joined = await self._request_join(core)
        except StartupError:
            raise
        except RaftosError as error:
            self._wait(f"the cluster has not admitted {self._start.name} yet: {error.message}")
            return None
        finally:
            await core.close()
        others = accept_join(joined, self._own_id, self._start.name, self._folder.data)
        return self._folder.save_membership(joined.cluster, joined.cluster_id, others, joined=True)

    async def _is_gone(self, core: Core, other: Known) -> bool:
        """Return whether the joining member may replace `other`, an existing member with the same name.

        `other` must have the joining member's peer address or none, unless `remove_dead_voters` is set. It
        must also be marked down or, if not recorded as alive, not have responded for `UNRESPONSIVE_S`.
        """
        name = self._start.name
        if mount := unmounted(self._folder.data):
            self._wait(f"the data of {name} is missing, and {mount} is not mounted; mount it, and restart")
            return False
        has_moved = other.peer_address not in {"", self._start.peer_address}
        if has_moved and not (other.state == "down" and self._folder.preview().remove_dead_voters):
            self._wait(
                f"the name {name} belongs to the member at {other.peer_address}; choose another --name, or "
                f"run `raftos node remove {name}` if that host is gone"
            )
            return False
        if other.state == "down":
            return True
        nodes = [] if other.state == "alive" else (await core.ask(STATUS, ShowStatus())).nodes
        if any(node.id == other.id and node.state != "alive" for node in nodes):
            now_s = time.monotonic()
            if now_s - self._unresponsive_since.setdefault(other.id, now_s) >= UNRESPONSIVE_S:
                return True
        else:
            self._unresponsive_since.pop(other.id, None)
        self._wait(
            f"{name} is registered under another id that may still be running; this member replaces it once "
            "it has been unresponsive for a few seconds"
        )
        return False

    async def _request_join(self, core: Core) -> Joined:
        """Send the join request. If the cluster has removed this id, generate another for the retry."""
        start = self._start
        try:
            return await core.ask(JOIN, Join(self._own_id, start.name, start.peer_address, start.endpoint))
        except Conflict as error:
            if not isinstance(error, Busy | NotEnabled):
                known = (await core.ask(MEMBERS, ShowMembers())).items
                if not any(each.id == self._own_id and each.role != "none" for each in known):
                    # The cluster removed this member's id before it ever ran. Ids are never reused, so
                    # generate another; no data is lost.
                    self._own_id = self._folder.generate_id()
            raise
