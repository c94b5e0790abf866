"""Creation and configuration of a member's directory.

The CLI and the dev cluster use it directly, and a member with seeds through `node/bootstrap/folder.py`.

    DIRECTORY/
        joining.json   the join plan (id, name, ports), written before contacting the cluster and
                       removed once the join succeeds or is rejected
        member.json    the daemon's configuration, written after joining; an agent's includes its credential
        member.address whether the advertised address was detected (`address.py`)
        member.log     the daemon's output, if `raftos dev` started it
        secret         the cluster secret, mode 0600 (a dev cluster shares one file)
        data/          the journal, snapshots and state
        data.was-ID/   the data from before a rejoin, except the chunks and volumes, which stay in data/
        data.first-id  after a rejoin, the id that names the directories of its tasks

    join:   write joining.json -> the cluster adds the member -> write member.json -> remove joining.json
    rejoin: retire the old id (`rejoin.py`) -> as for a join, but move data/ aside before writing member.json

`finish` resumes after a crash at any step: each file is durable before the next step, the id never changes
once written, and the requests are idempotent. If the cluster rejects a first join, the plan is deleted.

Callers must hold the directory lock (`exclusively`), or for a dev cluster the lock on the whole cluster
(`raftos/dev/place.py`). The daemon locks data/ instead.
"""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Awaitable, Callable, Collection, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Literal, TypeVar

import msgspec

from raftos.common.documents import warn_about_repeated_keys
from raftos.common.durable import make_folder, write_file, write_json
from raftos.common.textinput import MAX_SECRET_BYTES, read_text
from raftos.config import (
    AgentConfig,
    Config,
    Voter,
    is_loopback,
    load,
    load_agent,
    save,
    split_address,
    with_port,
)
from raftos.encryption import fscrypt
from raftos.encryption.storage import NodeStorage, declare_plaintext, locked
from raftos.errors import Busy, Conflict, InvalidInput, LimitReached, NotEnabled, RaftosError, StartupError
from raftos.host import address, retained
from raftos.host.address import MemberAddress
from raftos.host.ports import LOOPBACK, hold_port
from raftos.security import keys

if TYPE_CHECKING:
    import psutil

    from raftos.client import Client
    from raftos.client.contexts import Context, Target
    from raftos.client.core import Core

JOIN_TOKEN_ID = "join-token-id"  # noqa: S105 - a file name
"""The file in an agent's directory with the id of the last join token that it was given."""
CONFIG = "member.json"
PLAN = "joining.json"

Answer = TypeVar("Answer")
Role = Literal["voter", "learner"]


class Plan(MemberAddress, kw_only=True):
    """A pending join. For a rejoin, `replaces` is the member id that the directory had before.

    With `purge`, the old member's data is deleted rather than moved aside.
    """

    role: Role
    replaces: str | None = None
    purge: bool = False


class Home:
    """A member's directory. `secret_file` names a shared secret; by default the directory has its own."""

    def __init__(self, folder: Path, secret_file: Path | None = None) -> None:
        self.folder = folder.resolve()
        self._shared_secret = secret_file

    @property
    def config_file(self) -> Path:
        return self.folder / CONFIG

    @property
    def seeds_file(self) -> Path:
        return self.folder / "seeds"

    def seeds(self) -> list[str]:
        """Return the seeds and the service name of the last start; none if they cannot be read."""
        try:
            return self.seeds_file.read_text(errors="replace").split()
        except OSError:
            return []

    @property
    def log_file(self) -> Path:
        return self.folder / "member.log"

    @property
    def data(self) -> Path:
        return self.folder / "data"

    @property
    def has_data(self) -> bool:
        return self._contains("identity.json")

    @property
    def is_removed(self) -> bool:
        """Whether the daemon has recorded that the cluster removed this member."""
        return self._contains("removed.json")

    def _contains(self, name: str) -> bool:
        if fscrypt.is_locked(self.data):
            self.unlock()
        return (self.data / name).exists()

    def unlock(self) -> None:
        """Unlock an encrypted node, or encrypt a new one that has a key. Raises RaftosError."""
        storage = NodeStorage.of(self.config_file)
        is_set_up = storage.is_encrypted and os.path.lexists(storage.private)
        if not is_set_up or fscrypt.is_locked(storage.private):
            storage.unlock()
            storage.protect_contexts()

    def private(self, file: Path) -> Path:
        """The path to write a sensitive file to, so that it is encrypted if the node is."""
        storage = NodeStorage.of(self.config_file)
        if storage.has_key:
            self.unlock()
        return storage.protect(file)

    @property
    def is_joining(self) -> bool:
        """Whether a join was started and has not finished."""
        return (self.folder / PLAN).exists()

    @property
    def secret_file(self) -> Path:
        return self._shared_secret or self.folder / "secret"

    def supervisor(self) -> psutil.Process | None:
        """Return the running task supervisor of this node, or None. It can outlive the daemon."""
        import psutil

        folder = self.data / "agent"
        try:
            supervisor = psutil.Process(int((folder / "lock").read_bytes()))
            return supervisor if str(folder) in supervisor.cmdline() else None
        except (OSError, ValueError, psutil.Error):
            return None

    @contextlib.contextmanager
    def exclusively(self) -> Iterator[None]:
        """Create this directory if needed, and lock it. Raises Conflict, InvalidInput."""
        make_private_folder(self.folder)
        refusal = f"another `raftos start` is running in {self.folder}; try again once it is done"
        with locked(self.folder, refusal):
            yield

    def config(self) -> Config | None:
        """Load the member's configuration; None before it has joined. Raises InvalidInput."""
        if not self.config_file.exists():
            return None
        warn_about_repeated_keys(self.config_file)
        try:
            return load(self.config_file)
        except StartupError as error:
            raise InvalidInput(error.message) from error

    def require_no_member(self) -> None:
        """Raise InvalidInput if an agent cannot use this directory, because a member does."""
        if self.agent() is None and self.config_file.exists():
            raise InvalidInput(f"{self.folder} contains a member; choose another directory with --data-dir")

    def configure(
        self,
        member: MemberAddress,
        *,
        cluster: str,
        cluster_id: str,
        voters: tuple[Voter, ...],
        joined: bool,
        task_user: str | None = None,
    ) -> Config:
        """Write the member's configuration durably. Raises InvalidInput, OSError."""
        from raftos.agent.accounts import default_uid_base

        make_private_folder(self.folder)
        config = Config(
            cluster=cluster,
            cluster_id=cluster_id,
            member_id=member.id,
            name=member.name,
            data_dir=str(self.data),
            secret_file=str(self.secret_file),
            voters=voters,
            joined=joined,
            peer_address=with_port(member.listens_on, member.peer_port),
            api_address=with_port(member.listens_on, member.api_port),
            advertised_peer_address=None if member.listens_on == member.host else member.peer_address,
            advertised_endpoint=None if member.listens_on == member.host else member.endpoint,
            task_user=task_user,
            task_uid_base=default_uid_base(task_user),
            tls=member.tls,
            etcd_listen=with_port(member.listens_on, member.etcd_port) if member.etcd_port else None,
        )
        config = self._write(retained.with_former_settings(config, self.folder))
        (self.folder / retained.FORMER_CONFIG).unlink(missing_ok=True)
        return config

    def admin_context(self) -> Context:
        """Return an administrator's context for the cluster, derived from the secret in this directory.

        Raises InvalidInput if the directory contains no member.
        """
        from raftos.client.contexts import Context

        config = self.config()
        if config is None:
            raise InvalidInput(f"{self.folder} contains no member")
        secret = bytes.fromhex(read_text(self.secret_file, MAX_SECRET_BYTES).split()[0])
        authority = ""
        if config.tls:
            from raftos.security.certificates import Authority

            authority = Authority(secret).pem
        others = (voter.endpoint for voter in config.voters if voter.id != config.member_id)
        token = keys.administrator(secret, keys.pin_of(authority))
        return Context((config.effective_endpoint, *others), str(token), config.cluster, authority)

    def agent(self) -> AgentConfig | None:
        """Load the agent's configuration; None if the directory is a member's or is unconfigured."""
        return load_agent(self.config_file)

    def enroll(self, access: Target, name: str, timeout_s: float) -> AgentConfig:
        """Enroll an agent with the cluster, and save its configuration and credential. Raises RaftosError."""
        from raftos.rpc.agents import ENROLL, Enroll

        known = self.agent()
        agent_id = known.member_id if known else secrets.token_hex(8)
        own = keys.read(known.token) if known else None
        offered = keys.read(access.token)
        # Send the agent's previous credential only to the cluster that issued it, identified by its CA pin.
        before = (
            str(own)
            if known and own and offered and offered.pin in {own.pin, *keys.pins_of(known.authority)}
            else ""
        )

        async def ask(core: Core) -> AgentConfig:
            own = await core.ask(ENROLL, Enroll(agent_id, before))
            issued = keys.read(own.token)
            # With the join token's pin, which may name a retired CA, the agent recognizes that token again.
            token = str(msgspec.structs.replace(issued, pin=offered.pin)) if issued and offered else own.token
            target = msgspec.structs.replace(access, token=token, authority=core.trust.authority)
            return self.configure_agent(name, own.cluster, target, agent_id=agent_id)

        return _call(access, timeout_s, ask)

    def redirect_agent(
        self, known: AgentConfig, endpoints: tuple[str, ...], timeout_s: float
    ) -> AgentConfig | None:
        """Save these endpoints if they accept the agent's own credential; otherwise return None."""
        from raftos.client.contexts import Target
        from raftos.rpc.cluster import STATUS, ShowStatus

        if {each.partition(":")[0] for each in endpoints} != {
            each.partition(":")[0] for each in known.endpoints
        }:
            return None  # Never send a credential without the TLS that it was issued with.
        access = Target(endpoints, known.token, authority=known.authority)
        try:
            _call(access, timeout_s, lambda core: core.ask(STATUS, ShowStatus()))
        except RaftosError:
            return None
        return self.configure_agent(known.name, known.cluster, access)

    def configure_agent(
        self, name: str, cluster: str, access: Target, *, task_user: str | None = None, agent_id: str = ""
    ) -> AgentConfig:
        """Write an agent's configuration durably, or update its endpoints and credential."""
        from raftos.agent.accounts import default_uid_base

        make_private_folder(self.folder)
        known = self.agent()
        config = AgentConfig(
            cluster=cluster,
            member_id=agent_id or (known.member_id if known else secrets.token_hex(8)),
            name=name,
            data_dir=str(self.data),
            endpoints=access.endpoints,
            token=access.token,
            authority=access.authority,
            task_user=task_user or (known.task_user if known else None),
        )
        if known is not None:  # Keep the operator's settings when an existing agent enrolls again.
            fields = (
                "cluster",
                "member_id",
                "name",
                "data_dir",
                "endpoints",
                "token",
                "authority",
                "task_user",
            )
            config = msgspec.structs.replace(known, **{field: getattr(config, field) for field in fields})
        else:
            config = msgspec.structs.replace(config, task_uid_base=default_uid_base(task_user))
        save(self.private(self.config_file), config)
        return config

    def _write(self, config: Config) -> Config:
        save(self.config_file, config)
        return config

    def plan(self) -> Plan | None:
        """Load the plan of an unfinished join, or return None. Raises InvalidInput if the file is corrupt."""
        file = self.folder / PLAN
        try:
            return msgspec.json.decode(file.read_bytes(), type=Plan)
        except FileNotFoundError:
            return None
        except (OSError, msgspec.MsgspecError) as error:
            raise InvalidInput(f"cannot read {file}: {error}; remove it to start from scratch") from error

    def begin(
        self,
        name: str,
        role: Role,
        *,
        tls: bool = False,
        host: str = LOOPBACK,
        port: int | None = None,
        peer_port: int | None = None,
        replaces: str | None = None,
        purge: bool = False,
    ) -> Plan:
        """Generate an id, choose ports and persist them before contacting the cluster. Raises
        InvalidInput, StartupError.
        """
        from raftos.common.sqlite_features import require_sqlite  # Most commands never load SQLite.

        if with_port(host, 0) == host:
            raise InvalidInput(f"--advertise {host!r} must not have a port; choose that with --port")
        require_sqlite()  # The cluster must not add a member that cannot start.
        make_private_folder(self.folder)
        if replaces is None and self.data.exists() and any(self.data.iterdir()):
            raise InvalidInput(
                f"{self.data} contains data, but there is no {CONFIG}; choose another directory"
            )
        plan = Plan(
            id=secrets.token_hex(8),
            name=name,
            role=role,
            api_port=0,
            peer_port=0,
            tls=tls,
            host=host,
            replaces=replaces,
            purge=purge,
        )
        return self._with_ports(plan, port, peer_port)

    def begin_rejoin(
        self, known: Config, role: Role, *, port: int | None = None, purge: bool = False
    ) -> Plan:
        """Save the settings with which the member `known` will rejoin under a new id, on the same host."""
        # A detected address stays the first one, which the daemon replaces at its start if necessary.
        host, own_port = split_address(known.effective_endpoint.partition("://")[2])
        stays = port is None and not is_loopback(f"[{host}]:1")
        return self.begin(
            known.name,
            role,
            tls=known.tls,
            host=host,
            port=own_port if stays else port,
            peer_port=split_address(known.effective_peer_address)[1] if stays else port and port + 1,
            replaces=known.member_id,
            purge=purge,
        )

    def _with_ports(self, plan: Plan, port: int | None = None, peer_port: int | None = None) -> Plan:
        """Assign unused ports to a pending join, preferring its current ones; save and return it.

        A member of a multi-host cluster must keep its planned ports, because firewalls depend on them. Raises
        StartupError.
        """
        if plan.listens_on != plan.host:
            port = port or plan.api_port
            peer_port = peer_port or plan.peer_port
        with contextlib.ExitStack() as held:
            api_port = hold_port(held, plan.api_port, port, plan.listens_on)
            peer_port = hold_port(held, plan.peer_port, peer_port, plan.listens_on)
        settled = msgspec.structs.replace(plan, api_port=api_port, peer_port=peer_port)
        write_json(self.folder / PLAN, settled)
        return settled

    def rename(self, name: str) -> None:
        """Durably change the node name of the pending join; the cluster uses the last name requested."""
        plan = self.plan()
        if plan is not None and plan.name != name:
            write_json(self.folder / PLAN, msgspec.structs.replace(plan, name=name))

    def finish(self, client: Client, *, task_user: str | None = None, plaintext: bool = False) -> Config:
        """Start or resume the planned join. The caller then calls `discard_plan`. Raises RaftosError.

        If the cluster rejects a first join, the plan is deleted so that a new one can be made. A member
        of an encrypted cluster needs a key, or `plaintext`.
        """
        plan = self.plan()
        assert plan is not None
        if plaintext:
            self.declare_plaintext()
        config = self.config()
        if config is not None and config.member_id == plan.id:
            return config
        if plan.replaces is not None:
            self.stop_tasks()
        try:
            return self._join(client, self._with_ports(plan), task_user)
        except (Conflict, InvalidInput, LimitReached) as error:
            if isinstance(error, Busy | NotEnabled):
                raise
            if plan.replaces is None:
                self.discard_plan()
            if plan.replaces is None or any(each.name == plan.name for each in client.members.show().items):
                raise
        # The new id of an interrupted rejoin was removed before it ever ran.
        renewed = msgspec.structs.replace(plan, id=secrets.token_hex(8))
        return self._join(client, self._with_ports(renewed), task_user)

    def declare_plaintext(self) -> None:
        """Record `--plaintext` for all later starts of a member without a key. Raises StartupError."""
        storage = NodeStorage.of(self.config_file)
        if not storage.has_key:
            declare_plaintext(self.data if self.plan() else storage.data)

    def discard_plan(self) -> None:
        """Delete `joining.json`, once the caller has recorded the new member or the join was rejected."""
        (self.folder / PLAN).unlink(missing_ok=True)

    def reset(self, old_id: str, delete: Collection[str] | None = None) -> None:
        """Drop the configuration of `old_id`, and move its data aside, or `delete` these entries instead."""
        retained.drop_config(self.config_file, self.data)
        self.config_file.with_suffix(".begun").unlink(missing_ok=True)
        make_folder(self.data)
        if delete is None:
            retained.set_aside(self.data, old_id)
        else:
            retained.delete(self.data, delete)

    def check_rejoin(self, *, purge: bool, starts: bool) -> None:
        """Reject a rejoin that would fail only after the old id is removed.

        Raises StartupError for a wrong or unreadable key, unless the caller does not start the daemon: then
        only the service may have the key. Raises OSError if a purge would reach a mount point, except a
        task's, which may end with it.
        """
        storage = NodeStorage.of(self.config_file)
        if starts and (keyring := storage.keyring()):
            keyring.unwrap(storage.source)
        if purge:
            retained.require_deletable(self.data, (name for name in retained.PURGED if name != "agent"))

    def stop_tasks(self) -> bool:
        """Stop what the daemon left running, and return whether a task ran. Raises Conflict."""
        from raftos.agent.teardown import stop_tasks

        self.check_not_in_use()
        if fscrypt.is_locked(self.data):
            self.unlock()
        config = self.config()
        return sum(map(stop_tasks, {self.data, Path(config.data_dir) if config else self.data})) > 0

    def retire(self, access: Target, member_id: str, name: str, timeout_s: float) -> None:
        """Stop this member's tasks and remove its id; neither without a quorum. Raises RaftosError."""
        from raftos.host.rejoin import retire
        from raftos.rpc.cluster import MEMBERS, ShowMembers

        async def ask(core: Core) -> None:
            known = (await core.ask(MEMBERS, ShowMembers())).items
            core.open_pool().add_members([each.endpoint for each in known if each.endpoint])
            # A daemon that still runs stops its own tasks, and its removal may need its vote.
            await retire(core, member_id, name, ran_here=not self.is_in_use() and self.stop_tasks())
            config = self.config()
            own = config and (
                name,
                "joining",
                address.follow_host(self.config_file, config).effective_endpoint,
            )
            for each in known:  # An interrupted automatic repair may have given the name to a new id.
                if (each.name, each.state, each.endpoint) == own:
                    await retire(core, each.id, name, ran_here=False)

        _call(access, timeout_s, ask)

    def _join(self, client: Client, plan: Plan, task_user: str | None) -> Config:
        joined = client.members.add(
            plan.id,
            plan.name,
            peer_address=plan.peer_address,
            endpoint=plan.endpoint,
            role=plan.role,
        )
        has_key = NodeStorage.of(self.config_file).has_key
        voters = retained.accept_join(joined, plan.id, plan.name, self.data, is_settled=has_key)
        if plan.replaces is not None:
            self.reset(plan.replaces, retained.PURGED if plan.purge else ())
            retained.set_aside(self.data, plan.replaces)
            retained.update_seat(self.config_file, plan.id)
            with contextlib.suppress(OSError):  # The directory remains if it contains chunks or volumes.
                self.data.rmdir()
        self.unlock()  # Once configured, a member whose key was unusable could start without one.
        if self._shared_secret is None:
            write_file(self.private(self.secret_file), f"{joined.secret}\n".encode())
        return self.configure(
            plan,
            cluster=joined.cluster,
            cluster_id=joined.cluster_id,
            voters=voters,
            joined=True,
            task_user=task_user,
        )

    def change_port(self, port: int, config: Config) -> Config:
        """Change the API port in the configuration durably. The daemon advertises it when it starts.

        Also replaces the peer port if another process has taken it. Does nothing if `port` is the current
        port. Raises Conflict if the daemon is running, StartupError if `port` is in use.
        """
        api_host, _, api_port = config.api_address.rpartition(":")
        peer_host, _, peer_port = config.peer_address.rpartition(":")
        if int(api_port) == port:
            return config
        self.check_not_in_use("its port changes")
        with contextlib.ExitStack() as held:
            hold_port(held, 0, port)
            peer_address = f"{peer_host}:{hold_port(held, int(peer_port), None)}"
        new = msgspec.structs.replace(config, api_address=f"{api_host}:{port}", peer_address=peer_address)
        for advertised, bound in (
            ("advertised_endpoint", "api_address"),
            ("advertised_peer_address", "peer_address"),
        ):
            host, _, advertised_port = (getattr(config, advertised) or "").rpartition(":")
            if getattr(config, bound).endswith(f":{advertised_port}"):  # A port that NAT maps stays.
                new = msgspec.structs.replace(
                    new, **{advertised: f"{host}:{split_address(getattr(new, bound))[1]}"}
                )
        endpoint = msgspec.structs.replace(new, voters=()).effective_endpoint
        own = Voter(new.member_id, new.name, new.effective_peer_address or peer_address, endpoint)
        voters = tuple(own if each.id == own.id else each for each in config.voters)
        return self._write(msgspec.structs.replace(new, voters=voters))

    def advertise(self, config: Config, host: str) -> Config:
        """Durably advertise a given HOST or HOST:PORT. The daemon announces it when it starts."""
        if (new := address.advertising(config, host)) != config:
            self.add_to_contexts([new.effective_endpoint])
            self._write(new)
        with contextlib.suppress(OSError):  # A service passes the option at each start, also on a full disk.
            address.record_origin(self.config_file, host, is_detected=False)
        return new

    def add_to_contexts(self, endpoints: list[str]) -> None:
        """Put endpoints first in this user's contexts of the cluster, if those can be written."""
        from raftos.client import contexts

        with contextlib.suppress(OSError, ValueError, RaftosError):
            own = self.admin_context().authority
            for name, each in contexts.load().contexts.items():
                if own and keys.overlap(each.authority, own):
                    urls = tuple(dict.fromkeys((*endpoints, *each.endpoints)))
                    contexts.put(name, msgspec.structs.replace(each, endpoints=urls), use=False)

    def peers(self) -> list[str]:
        """The endpoints of the other members, as the daemon last recorded them."""
        with contextlib.suppress(OSError, LookupError, msgspec.MsgspecError):
            return list(msgspec.json.decode(self.config_file.with_suffix(".repairs").read_bytes())["peers"])
        return []

    def with_tasks(self, config: Config, *, runs: bool) -> Config:
        """Enable or disable tasks in the configuration durably, and return it."""
        return config if config.tasks == runs else self._write(msgspec.structs.replace(config, tasks=runs))

    def check_not_in_use(self, before: str = "this member rejoins") -> None:
        if self.is_in_use():
            raise Conflict(f"a daemon uses {self.data}; stop it before {before}")

    def is_in_use(self) -> bool:
        """Whether a daemon is running on this directory, judged by its lock on data/."""
        try:
            with locked(self.data, ""):
                return False
        except (Conflict, FileNotFoundError) as error:
            return isinstance(error, Conflict)


def _call(access: Target, timeout_s: float, ask: Callable[[Core], Awaitable[Answer]]) -> Answer:
    import asyncio

    from raftos.client.core import Core

    async def run() -> Answer:
        attempts = 3 if len(access.endpoints) > 1 else 1  # A hung member must leave time for the others.
        core = Core(access, timeout_s=timeout_s, attempt_timeout_s=timeout_s / attempts)
        try:
            return await ask(core)
        finally:
            await core.close()

    return asyncio.run(run())


def make_private_folder(folder: Path) -> None:
    """Create a directory that only this user can access. Raises InvalidInput on failure."""
    try:
        if not folder.is_dir():
            make_folder(folder)
    except OSError as error:
        raise InvalidInput(f"cannot create the directory {folder}: {error.strerror}") from error
