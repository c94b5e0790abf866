"""Creation and configuration of a member's directory.

Nothing else writes here: neither `raftos start` nor the development cluster, which is a list of these.

    FOLDER/
        joining.json   what was decided before anybody was asked: id, name, ports; gone once it has joined,
                       or was refused
        member.json    the configuration of its daemon, there once it belongs to a cluster; that of an agent,
                       which is no member, has its credential as well
        member.log     the output of its daemon, if it was started by `raftos dev`
        secret         the cluster's secret, mode 0600 (a dev cluster has one for all)
        data/          its journal, its snapshots and its state
        data.was-ID/   the data of the member it was before, except its chunks, which stay in data/
        storage.json   the storage settings of the member it was before

    nothing -> joining.json -> (asked, let in) -> member.json -> joining.json is removed: joined
    joined, to join anew -> (the cluster removes it) -> joining.json that says whom it replaces -> data/ moved
        aside -> member.json removed -> as above

Whatever stops in between, `finish` goes on from there: every file is written durably before the next step,
the id never changes once it was written, and what the cluster is asked for may be asked twice. A cluster
that refuses ends it: then nothing has happened, and nothing is left to go on with.

One at a time: whoever changes anything here holds the lock on the folder itself, `exclusively`; for a local
cluster it is the one on the whole of it (dev/commands.py). A daemon's lock is the one on data/.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import secrets
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import msgspec

from raftos.backup import rejoin
from raftos.common.durable import make_folder, write_file, write_json
from raftos.common.textinput import MAX_SECRET_BYTES, read_text
from raftos.config import AgentConfig, Config, Voter, is_loopback, load, load_agent, save, split_address
from raftos.encryption import fscrypt
from raftos.encryption.storage import NodeStorage
from raftos.errors import Busy, Conflict, InvalidInput, LimitReached, NotEnabled, NotFound, StartupError
from raftos.security import keys
from raftos_cli.common.ports import LOOPBACK, hold_port

if TYPE_CHECKING:
    import psutil

    from raftos.client import Client
    from raftos.client.contexts import Context, Target

CONFIG = "member.json"
PLAN = "joining.json"

Role = Literal["voter", "learner"]


class Seat(msgspec.Struct):
    """A member of this machine: its id, its name, and where others find it.

    `host` is a name or an address of this machine. One beyond loopback takes `tls`, and the daemon listens on
    every interface then: what others call this machine may be no address of its own.
    """

    id: str
    name: str
    api_port: int
    peer_port: int
    tls: bool = False
    host: str = LOOPBACK
    etcd_port: int = 0
    """Of the listener for etcd's protocol; 0 without one."""

    @property
    def scheme(self) -> str:
        return "https" if self.tls else "http"

    @property
    def endpoint(self) -> str:
        return f"{self.scheme}://{_bracketed(self.host)}:{self.api_port}"

    @property
    def peer_address(self) -> str:
        return f"{_bracketed(self.host)}:{self.peer_port}"

    @property
    def listens_on(self) -> str:
        """The host to listen on; empty for all IPv4 and IPv6 addresses."""
        return self.host if is_loopback(f"{_bracketed(self.host)}:1") else ""

    def voter(self) -> Voter:
        """This member as others are told of it."""
        return Voter(self.id, self.name, self.peer_address, self.endpoint)


class Plan(Seat, kw_only=True):
    """A member that is to join. `replaces` is the id of the member that this folder was before.

    With `purge` the data of that one is deleted.
    """

    role: Role
    replaces: str | None = None
    purge: bool = False


class Home:
    """The folder of one member. `secret_file` belongs to others; without it the secret is kept here."""

    def __init__(self, folder: Path, secret_file: Path | None = None) -> None:
        self.folder = folder.resolve()
        self._shared_secret = secret_file

    @property
    def config_file(self) -> Path:
        return self.folder / CONFIG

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
        """Whether the cluster removed this member, as its daemon wrote down when it was told."""
        return self._contains("removed.json")

    def _contains(self, name: str) -> bool:
        if fscrypt.is_locked(self.data):
            self.unlock()
        return (self.data / name).exists()

    def unlock(self) -> None:
        """Unlock an encrypted node, or encrypt a new one that has a key. Raises RaftosError."""
        storage = NodeStorage.of(self.config_file)
        if not os.path.lexists(storage.private) or fscrypt.is_locked(storage.private):
            storage.unlock()
            storage.protect_contexts()

    def private(self, file: Path) -> Path:
        """The path to write a sensitive file to, so that it is encrypted if the node is."""
        storage = NodeStorage.of(self.config_file)
        if storage.is_encrypted or storage.source:
            self.unlock()
        return storage.protect(file)

    @property
    def is_joining(self) -> bool:
        """Whether joining was begun and has not been finished."""
        return (self.folder / PLAN).exists()

    @property
    def secret_file(self) -> Path:
        return self._shared_secret or self.folder / "secret"

    def keeper(self) -> psutil.Process | None:
        """The process that runs the tasks of this member's machine; it may outlive the daemon."""
        import psutil

        folder = self.data / "agent"
        try:
            keeper = psutil.Process(int((folder / "lock").read_bytes()))
            return keeper if str(folder) in keeper.cmdline() else None
        except (OSError, ValueError, psutil.Error):
            return None

    @contextlib.contextmanager
    def exclusively(self) -> Iterator[None]:
        """Keep others from changing this folder, which is made if need be. Raises Conflict, InvalidInput."""
        make_private_folder(self.folder)
        folder = os.open(self.folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            try:
                fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise Conflict(
                    f"another `raftos start` is running in {self.folder}; try again once it is done"
                ) from None
            yield
        finally:
            os.close(folder)

    def config(self) -> Config | None:
        """The configuration of the member this is; None before it has joined. Raises InvalidInput."""
        if not self.config_file.exists():
            return None
        try:
            return load(self.config_file)
        except StartupError as error:
            raise InvalidInput(error.message) from error

    def configure(
        self,
        member: Seat,
        *,
        cluster: str,
        cluster_id: str,
        voters: tuple[Voter, ...],
        joined: bool,
        task_user: str | None = None,
    ) -> Config:
        """Write the configuration of a member in this folder, durably. Raises InvalidInput, OSError."""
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
            peer_address=f"{_bracketed(member.listens_on)}:{member.peer_port}",
            api_address=f"{_bracketed(member.listens_on)}:{member.api_port}",
            advertised_peer_address=None if member.listens_on == member.host else member.peer_address,
            advertised_endpoint=None if member.listens_on == member.host else member.endpoint,
            task_user=task_user,
            tls=member.tls,
            etcd_listen=f"{_bracketed(member.listens_on)}:{member.etcd_port}" if member.etcd_port else None,
        )
        return self._write(rejoin.with_storage_settings(config, self.folder))

    def administration(self) -> Context:
        """The way to the cluster of this member, as its administrator: whoever reads this folder is that.

        Raises InvalidInput without a member.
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
        return Context((config.told_endpoint, *others), str(token), config.cluster, authority)

    def agent(self) -> AgentConfig | None:
        """The configuration of the agent this is; None if it is a member, or nothing yet."""
        return load_agent(self.config_file)

    def enroll(self, access: Target, name: str, timeout_s: float) -> AgentConfig:
        """Make this the folder of an agent with a credential of its own. Raises RaftosError."""
        import asyncio

        from raftos.client.core import Core
        from raftos.rpc.agents import ENROLL, Enroll

        known = self.agent()
        agent_id = known.member_id if known else secrets.token_hex(8)
        own, shown = keys.read(known.token) if known else None, keys.read(access.token)
        # That of another cluster is shown to nobody here.
        before = str(own) if own and shown and own.pin == shown.pin else ""

        async def ask() -> AgentConfig:
            core = Core(access, timeout_s=timeout_s, attempt_timeout_s=timeout_s)
            try:
                own = await core.ask(ENROLL, Enroll(agent_id, before))
                authority = core.trust.authority
            finally:
                await core.close()
            way = msgspec.structs.replace(access, token=own.token, authority=authority)
            return self.configure_agent(name, own.cluster, way, agent_id=agent_id)

        return asyncio.run(ask())

    def configure_agent(
        self, name: str, cluster: str, access: Target, *, task_user: str | None = None, agent_id: str = ""
    ) -> AgentConfig:
        """Make this the folder of an agent, or tell the one it is how to reach the cluster now; durably."""
        from raftos.agent.accounts import DEFAULT_UID_BASE, UID_RANGE, can_switch_to
        from raftos.config.env import read_overrides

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
        if known is not None:  # The operator's settings survive a new enrolment.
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
        elif not (task_user or "task_user" in read_overrides()) and can_switch_to(
            DEFAULT_UID_BASE, UID_RANGE
        ):
            config = msgspec.structs.replace(config, task_uid_base=DEFAULT_UID_BASE)
        save(self.private(self.config_file), config)
        return config

    def _write(self, config: Config) -> Config:
        save(self.config_file, config)
        return config

    def plan(self) -> Plan | None:
        """What was begun and not finished. Raises InvalidInput for a damaged file."""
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
        """Mint an id and choose ports, durably, before anybody is asked. Raises InvalidInput."""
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

    def begin_anew(self, known: Config, role: Role, *, port: int | None = None, purge: bool = False) -> Plan:
        """Decide that the member this was joins again under a new id, to be found where it was."""
        host, _, own_port = known.told_endpoint.partition("://")[2].rpartition(":")
        host = host.strip("[]")
        stays = port is None and not is_loopback(f"[{host}]:1")
        return self.begin(
            known.name,
            role,
            tls=known.tls,
            host=host,
            port=int(own_port) if stays else port,
            peer_port=split_address(known.told_peer_address)[1] if stays else port and port + 1,
            replaces=known.member_id,
            purge=purge,
        )

    def _with_ports(self, plan: Plan, port: int | None = None, peer_port: int | None = None) -> Plan:
        """The plan with ports that are free now: its own if they are.

        Between machines it takes those that were chosen, which firewalls know. Raises StartupError.
        """
        if plan.listens_on != plan.host:
            port, peer_port = port or plan.api_port, peer_port or plan.peer_port
        with contextlib.ExitStack() as held:
            api_port = hold_port(held, plan.api_port, port, plan.listens_on)
            peer_port = hold_port(held, plan.peer_port, peer_port, plan.listens_on)
        settled = msgspec.structs.replace(plan, api_port=api_port, peer_port=peer_port)
        write_json(self.folder / PLAN, settled)
        return settled

    def rename(self, name: str) -> None:
        """Go on with the plan under another name, durably; the cluster takes the last one it is told."""
        plan = self.plan()
        if plan is not None and plan.name != name:
            write_json(self.folder / PLAN, msgspec.structs.replace(plan, name=name))

    def finish(self, client: Client) -> Config:
        """Join as planned, from wherever it stopped; `settle` ends it. Raises RaftosError.

        Where the cluster refuses, the plan is given up, so that another may be made.
        """
        plan = self.plan()
        assert plan is not None
        config = self.config()
        if config is not None and config.member_id == plan.id:
            return config
        if plan.replaces is not None:
            self._leave_behind(plan, plan.replaces)
        try:
            return self._join(client, self._with_ports(plan))
        except (Conflict, InvalidInput, LimitReached) as error:
            if plan.replaces is None and not isinstance(error, Busy | NotEnabled):
                self.settle()
            raise

    def settle(self) -> None:
        """Forget the plan: it was carried out, and whoever keeps a record of members has written it down."""
        (self.folder / PLAN).unlink(missing_ok=True)

    def _leave_behind(self, plan: Plan, old_id: str) -> None:
        """Put the data of the member that this folder was out of the way."""
        self.refuse_in_use()
        if self.has_data or self.data.exists():  # The first unlocks it.
            if plan.purge:
                shutil.rmtree(self.data)
            else:
                rejoin.set_aside(self.data, old_id)
                with contextlib.suppress(OSError):  # It stays if it has chunks.
                    self.data.rmdir()
        rejoin.drop_config(self.config_file)

    def _join(self, client: Client, plan: Plan) -> Config:
        joined = client.members.add(
            plan.id,
            plan.name,
            peer_address=plan.peer_address,
            endpoint=plan.endpoint,
            role=plan.role,
        )
        others = tuple(
            Voter(each.id, each.name, each.peer_address, each.endpoint)
            for each in joined.items
            if each.role != "none" and each.peer_address and each.id != plan.id
        )
        if self._shared_secret is None:
            write_file(self.private(self.secret_file), f"{joined.secret}\n".encode())
        return self.configure(
            plan,
            cluster=joined.cluster,
            cluster_id=joined.cluster_id,
            voters=others,
            joined=True,
        )

    def moved_to(self, port: int, config: Config) -> Config:
        """The configuration with this API port, durably; its daemon tells the others once it runs.

        Another port is looked for as well in place of a peer port that somebody else has taken. The port it
        has changes nothing. Raises Conflict while its daemon runs, StartupError for a port in use.
        """
        api_host, _, api_port = config.api_address.rpartition(":")
        peer_host, _, peer_port = config.peer_address.rpartition(":")
        if int(api_port) == port:
            return config
        self.refuse_in_use("its port changes")
        with contextlib.ExitStack() as held:
            hold_port(held, 0, port)
            peer_address = f"{peer_host}:{hold_port(held, int(peer_port), None)}"
        api_address = f"{api_host}:{port}"
        scheme = "https" if config.tls else "http"
        own = Voter(config.member_id, config.name, peer_address, f"{scheme}://{api_address}")
        voters = tuple(own if each.id == own.id else each for each in config.voters)
        return self._write(
            msgspec.structs.replace(config, api_address=api_address, peer_address=peer_address, voters=voters)
        )

    def with_tasks(self, config: Config, *, runs: bool) -> Config:
        """The configuration of a machine that runs tasks, or runs none, durably."""
        return config if config.tasks == runs else self._write(msgspec.structs.replace(config, tasks=runs))

    def brought_here(self, config: Config) -> Config:
        """The configuration with the paths of this folder, durably, if the folder was moved.

        It was if its secret is not in the place named, but here. What lies elsewhere on purpose stays so.
        Raises Conflict for a copy of a folder that is in its place, InvalidInput where files are missing.
        """
        data, secret = Path(config.data_dir), Path(config.secret_file)
        self._refuse_copy(config, {data.parent, secret.parent})
        data_lost, secret_lost = self._is_lost(data), self._is_lost(secret)
        whole = data_lost and secret_lost and data.parent == secret.parent
        if secret_lost and not (self.folder / secret.name).exists():
            raise self._incomplete(secret)
        if data_lost and not whole and (self.folder / data.name).exists():
            raise self._incomplete(data)  # What is here may be older than what has perhaps not been mounted.
        places: dict[str, str] = {}
        if secret_lost:
            places["secret_file"] = str(self.folder / secret.name)
        if whole:  # Before the first start there is no data anywhere.
            places["data_dir"] = str(self.folder / data.name)
        return self._write(msgspec.structs.replace(config, **places)) if places else config

    def _is_lost(self, path: Path) -> bool:
        return path.parent.resolve() != self.folder and not path.exists()

    def _incomplete(self, lost: Path) -> InvalidInput:
        return InvalidInput(
            f"{self.folder} seems to have been moved: its {CONFIG} names {lost}, which does not exist; move "
            "the directory back, or correct that path"
        )

    def _refuse_copy(self, config: Config, places: set[Path]) -> None:
        """A member in two places would break what it promised in one of them."""
        for place in places:
            with contextlib.suppress(InvalidInput):
                there = Home(place)
                original = there.config() if there.folder != self.folder else None
                if original is not None and original.member_id == config.member_id:
                    raise Conflict(
                        f"{self.folder} is a copy of {place}, and a member cannot run from a copy; `raftos "
                        f"start --data-dir {place}` starts the original"
                    )

    def refuse_in_use(self, before: str = "this member rejoins") -> None:
        if self.is_in_use():
            raise Conflict(f"a daemon uses {self.data}; stop it before {before}")

    def is_in_use(self) -> bool:
        """Whether a daemon has the data open: it holds a lock on the folder as long as it lives."""
        try:
            folder = os.open(self.data, os.O_RDONLY | os.O_DIRECTORY)
        except FileNotFoundError:
            return False
        try:
            fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        finally:
            os.close(folder)
        return False


def _bracketed(host: str) -> str:
    """A host as it stands before a port: IPv6 addresses in brackets."""
    return f"[{host}]" if ":" in host else host


def give_up(client: Client, member_id: str) -> None:
    """Let the cluster remove a member that is to join anew, or never did. Refused, nothing has changed.

    Raises Conflict, NoQuorum.
    """
    with contextlib.suppress(NotFound):
        client.members.remove(member_id, force=True)


def make_private_folder(folder: Path) -> None:
    """Make a folder for this user alone. Raises InvalidInput if that is impossible."""
    try:
        if not folder.is_dir():
            make_folder(folder)
    except OSError as error:
        raise InvalidInput(f"cannot create the directory {folder}: {error.strerror}") from error
