"""A local cluster of real daemons: member directories (`raftos/host/home.py`) and their processes.

    DIRECTORY/
        cluster.json     the record: ids, addresses, and each daemon's pid and start time
        secret           the shared secret, 32 bytes as hex, mode 0600
        partitions.json  only during a partition
        n1/              the directory of one member
        n4-ID/           the directory of a removed member

Invariants:

- A process is signalled only if its pid, start time and command line match the record, as pids are reused.
- Ids change only in a rejoin. Ports can change, but a restarted cluster keeps those that are still free.
- The record is saved after each process starts, so that `stop` can always find it.
- A member that has lost its data never starts under its old id, as it would have forgotten its votes and log.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import re
import secrets
import shutil
import signal
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Literal

import msgspec
import psutil

from raftos.client import contexts
from raftos.common.durable import DRAFT, write_file, write_json
from raftos.common.local_cluster import DIRECTORY_VARIABLE, ENDPOINTS_VARIABLE
from raftos.common.mounts import require_no_mount
from raftos.common.textinput import MAX_SECRET_BYTES, read_text
from raftos.config import load
from raftos.dev import partitions
from raftos.dev.partitions import Partition
from raftos.dev.record import FORMAT, Member, Record
from raftos.dev.record import RECORD as RECORD
from raftos.errors import Conflict, InvalidInput, NotFound, NotReady, StartupError
from raftos.host.home import Home, make_private_folder
from raftos.host.ports import hold_port
from raftos.host.retained import PURGED, VOLUMES
from raftos.security.keys import administrator, pin_of

State = Literal["running", "paused", "dead", "removed"]
"""The state of a member's process. `removed` means stopped and no longer part of the cluster."""

BACKUP_SECRETS = ("RAFTOS_BACKUP_PASSPHRASE", "AWS_")
DAEMON = "raftos.dev.daemon"
SECRET_BYTES = 32
HEX = re.compile(rb"[0-9a-f]{0,64}")
"""Matches a secret file, including a partially written one."""
START_TIME_TOLERANCE_S = 2.0
"""Tolerance in seconds when comparing process start times, which shift when the clock is adjusted."""
STOP_GRACE_S = 5.0
PARTITION_TIMEOUT_S = 30.0
POLL_S = 0.02


class DevCluster:
    """The dev cluster stored in one directory."""

    def __init__(self, directory: Path, record: Record) -> None:
        self.directory = directory
        self.record = record
        self._children: list[subprocess.Popen[bytes]] = []

    @classmethod
    def create(cls, directory: Path, size: int, *, name: str = "dev", restoring: bool = False) -> DevCluster:
        """Create a cluster of `size` members in an unused or missing directory. Raises InvalidInput."""
        make_private_folder(directory)
        if not is_unused(directory):
            raise InvalidInput(
                f"{directory} is not empty and contains no dev cluster; choose another directory"
            )
        members = [Member(secrets.token_hex(8), f"n{number}", 0, 0) for number in range(1, size + 1)]
        cluster = cls(directory, Record(name, str(uuid.uuid4()), members, restoring=restoring))
        try:
            write_file(cluster.secret_file, secrets.token_hex(SECRET_BYTES).encode())
            if os.environ.get("RAFTOS_DEV_TLS"):
                cluster.enable_tls()
            cluster.save()
        except BaseException:  # Clean up after any failure, including a full disk or Ctrl-C.
            cluster.purge()
            raise
        return cluster

    @classmethod
    def open(cls, directory: Path, *, half_made: bool = False) -> DevCluster:
        """Load the cluster in a directory. `half_made` also accepts one whose restore is incomplete.

        Raises NotFound, Conflict for an incomplete restore, InvalidInput for a corrupt record.
        """
        file = directory / RECORD
        try:
            record = msgspec.json.decode(file.read_bytes(), type=Record)
        except FileNotFoundError:
            raise NotFound(f"there is no dev cluster in {directory}") from None
        except (OSError, msgspec.MsgspecError) as error:
            raise InvalidInput(f"cannot read the metadata of the dev cluster, {file}: {error}") from error
        if record.format != FORMAT:
            raise InvalidInput(
                f"{file} was written by another version of raftos; use that version, or --fresh"
            )
        if record.restoring and not half_made:
            raise Conflict(
                f"restoring a snapshot into {directory} was interrupted; `raftos snapshot restore FILE "
                f"--data-dir {directory}` restarts the restore"
            )
        cluster = cls(directory, record)
        cluster.follow_repairs()
        return cluster

    def follow_repairs(self) -> None:
        """Adopt the new ids of members that have rejoined automatically."""
        for member in self.members:
            home = self.home(member)
            with contextlib.suppress(StartupError):
                config = load(home.config_file)
                is_rejoined = config.joined and config.cluster_id == self.record.cluster_id
                if is_rejoined and config.member_id != member.id and not home.is_joining:
                    member.id = config.member_id
                    member.joined = True
                    member.begun = False

    @property
    def members(self) -> list[Member]:
        return self.record.members

    @property
    def machines(self) -> list[Member]:
        """All nodes: members first, then agents."""
        return [*self.record.members, *self.record.agents]

    @property
    def names(self) -> tuple[str, ...]:
        return _names(self.machines)

    @property
    def endpoints(self) -> list[str]:
        return [member.endpoint for member in self.active]

    @property
    def secret_file(self) -> Path:
        return self.directory / "secret"

    def secret(self) -> bytes:
        return bytes.fromhex(read_text(self.secret_file, MAX_SECRET_BYTES).split()[0])

    @property
    def etcd_endpoints(self) -> list[str]:
        """The URLs of the active members' etcd gateways. An added member has none until the next start."""
        return [f"{each.scheme}://{each.host}:{each.etcd_port}" for each in self.active if each.etcd_port]

    def enable_tls(self) -> None:
        """Enable TLS. It takes effect at the next start, which must include all members."""
        from raftos.security.certificates import Authority

        self.record.authority = Authority(self.secret()).pem
        for member in self.members:
            member.tls = True

    def context(self) -> contexts.Context:
        """Return an administrator's context for this cluster."""
        authority = self.record.authority
        token = administrator(self.secret(), pin_of(authority))
        return contexts.Context(tuple(self.endpoints), str(token), self.record.cluster, authority)

    def home(self, member: Member) -> Home:
        return self.home_named(member.name)

    def home_named(self, name: str) -> Home:
        """Return the directory of a member by name, even if it is not in `cluster.json` yet."""
        return Home(self.directory / name, self.secret_file)

    def member(self, number: int) -> Member:
        """Return the member or agent with this 1-based number. Raises InvalidInput."""
        for member in self.machines:
            if member.number == number:
                return member
        numbers = [member.number for member in self.machines]
        if numbers == list(range(1, len(numbers) + 1)):
            known = f"1 to {len(numbers)}"
        else:
            known = ", ".join(map(str, numbers))
        raise InvalidInput(f"there is no member {number}; this dev cluster has members {known}")

    def named(self, name: str) -> Member:
        return next(member for member in self.machines if member.name == name)

    @property
    def active(self) -> list[Member]:
        """The members that have finished joining and have not been removed."""
        return [each for each in self.members if not (self.is_removed(each) or self.home(each).is_joining)]

    def is_removed(self, member: Member) -> bool:
        """Whether the member was removed, according to its own data or to `dev recover`."""
        return member.removed or self.home(member).is_removed

    def has_lost_data(self, member: Member) -> bool:
        return member.begun and not self.home(member).has_data

    def data_loss_message(self, member: Member) -> str:
        """Return the error message for a member that has lost its data."""
        return (
            f"{member.name} has lost its data, {self.home(member).data}; starting it empty could lose "
            "committed writes"
        )

    def note_begun(self) -> None:
        """Record which members have data, and so may have voted or acknowledged entries."""
        if self._mark_begun():
            self.save()

    def _mark_begun(self) -> bool:
        """Set `begun` on members that now have data. Return whether any changed."""
        begun = [each for each in self.members if not each.begun and self.home(each).has_data]
        for member in begun:
            member.begun = True
        return bool(begun)

    def check_startable(self, member: Member) -> None:
        """Raise Conflict, naming the command that fixes it, if the member cannot start."""
        if self.is_removed(member):
            raise Conflict(
                f"{member.name} was removed from the cluster; `raftos dev rejoin {member.number}` rejoins "
                "it with a new id, and keeps its file contents and volumes"
            )
        home = self.home(member)
        if home.is_joining:
            how = f"rejoin {member.number}" if home.data.exists() else "add"
            raise Conflict(f"{member.name} has not joined yet; `raftos dev {how}` finishes it")
        if self.has_lost_data(member):
            raise Conflict(
                f"{self.data_loss_message(member)}; `raftos dev rejoin {member.number}` rejoins it "
                "with a new id"
            )
        if not home.config_file.exists():
            raise Conflict(
                f"{member.name} has no configuration, {home.config_file}; `raftos dev stop` and `raftos dev "
                f"start` write it again, `raftos dev rejoin {member.number}` rejoins it"
            )

    def enter(self, member: Member) -> None:
        """Add a member to `cluster.json`, replacing the one of the same name after a rejoin."""
        others = [each for each in self.members if each.name != member.name]
        self.record.members = sorted([*others, member], key=lambda each: each.number)
        self.save()

    def leave(self, member: Member, *, purge: bool) -> None:
        """Drop a removed, stopped member from `cluster.json`. Its directory is kept unless `purge`."""
        folder = self.home(member).folder
        if folder.exists():
            if purge:
                _require_only_own_disks(folder)
                shutil.rmtree(folder)
            else:
                kept = f"{member.name}-{member.id}"
                self.record.left = list(dict.fromkeys([*self.record.left, kept]))
                self.save()
                folder.rename(self.directory / kept)
        self.record.members = [each for each in self.members if each.name != member.name]
        self.save()

    def save(self) -> None:
        write_json(self.directory / RECORD, self.record)

    def start_agent(self, agent: Member) -> None:
        """Configure an agent with the current endpoints, start it and record it. Raises StartupError."""
        user = own_user()
        context = self.context()
        access = contexts.Target(context.endpoints, context.token, authority=context.authority)
        config = self.home(agent).configure_agent(agent.name, self.record.cluster, access, task_user=user)
        agent.id = config.member_id
        self.spawn(agent)

    # Assigning ports and writing member configurations.

    def assign_ports(self, first_port: int | None) -> None:
        """Assign free ports to every active member, and write all configurations.

        API ports are consecutive from `first_port` if it is given. Otherwise, and for other ports, the
        previous ones are kept if free. Raises StartupError if a requested port is in use.
        """
        with contextlib.ExitStack() as held:
            for offset, member in enumerate(self.active):
                wanted = None if first_port is None else first_port + offset
                member.api_port = hold_port(held, member.api_port, wanted)
            for member in self.active:
                member.peer_port = hold_port(held, member.peer_port, None)
                if self.record.etcd:
                    member.etcd_port = hold_port(held, member.etcd_port, None)
        self.save()
        for member in self.active:
            self.home(member).configure(
                member,
                cluster=self.record.cluster,
                cluster_id=self.record.cluster_id,
                voters=tuple(each.voter() for each in self._initial_voters(member)),
                joined=member.joined,
                task_user=own_user(),
            )

    def _initial_voters(self, member: Member) -> list[Member]:
        """Return a member's initial voters: the founding members, or all others if it joined later."""
        if member.joined:
            return [each for each in self.active if each is not member]
        return [each for each in self.active if not each.joined]

    # Starting, signalling and stopping daemon processes.

    def process(self, member: Member) -> psutil.Process | None:
        """Return the member's live daemon, or None. A process that only reuses its pid does not match."""
        if member.pid is None or member.started_s is None:
            return None
        self._reap()
        try:
            process = psutil.Process(member.pid)
            same_start = abs(process.create_time() - member.started_s) < START_TIME_TOLERANCE_S
            try:
                words = process.cmdline()
            except psutil.ZombieProcess:
                # Its main thread has exited, but locks and ports are held until the last one has.
                return process if same_start and process.num_threads() > 1 else None
            config = str(self.home(member).config_file)
            # The command line is empty for a moment when a repaired member executes itself again.
            ours = same_start and (not words or config in words)
            # A step of the clock shifts the start time, but only the daemon has this command line.
            ours = ours or words[-4:] == ["-m", DAEMON, "--config", config]
        except (psutil.NoSuchProcess, psutil.AccessDenied):
            return None
        return process if ours else None

    def _reap(self) -> None:
        """Reap exited child processes, so that they do not remain as zombies."""
        for child in self._children:
            child.poll()

    def state(self, member: Member) -> State:
        process = self.process(member)
        try:
            if process is None:
                return "removed" if self.is_removed(member) else "dead"
            return "paused" if process.status() == psutil.STATUS_STOPPED else "running"
        except psutil.NoSuchProcess:
            return "dead"

    def living(self) -> list[Member]:
        return [member for member in self.members if self.process(member) is not None]

    def wrong_leader_warning(self, leader: Member) -> str | None:
        """Return a warning for a restart or resume of `leader` that may have meant a former leader."""
        stopped = [each for each in self.active if self.state(each) != "running"]
        if not stopped:
            return None
        states = " and ".join(f"{each.name} stays {self.state(each)}" for each in stopped)
        return f"`leader` now means {leader.name}, so {states}; use a member's name to bring it back"

    def spawn(self, member: Member) -> None:
        """Start a member's daemon in a new session, and record it. Raises StartupError."""
        with defer_signals():
            self._spawn(member)

    def _spawn(self, member: Member) -> None:
        home = self.home(member)
        command = [sys.executable, "-m", DAEMON, "--config", str(home.config_file)]
        # Tasks can read a member's environment in /proc, and `backup restore` has secrets there.
        variables = {name: value for name, value in os.environ.items() if not name.startswith(BACKUP_SECRETS)}
        variables[ENDPOINTS_VARIABLE] = ",".join(each.endpoint for each in self.members)
        variables[DIRECTORY_VARIABLE] = str(self.directory.absolute())
        try:
            with home.private(home.log_file).open("ab") as log:
                child = subprocess.Popen(
                    command,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd=home.folder,
                    env=variables,
                    start_new_session=True,
                )
        except OSError as error:
            raise StartupError(f"cannot start {member.name}: {error}") from error
        try:
            self._children.append(child)
            process = psutil.Process(child.pid)
            member.pid, member.started_s = child.pid, process.create_time()
            self.save()
            while child.poll() is None and not process.cmdline():
                # Wait for the child's command line, which identifies the process but is empty right after the
                # spawn.
                time.sleep(POLL_S / 10)
        except BaseException:
            child.kill()  # Kill the child: without its pid in `cluster.json`, no command would ever stop it.
            child.wait()
            raise

    def send(self, member: Member, number: signal.Signals) -> bool:
        """Send a signal to a member's daemon. Return False if it is not running."""
        process = self.process(member)
        if process is None:
            return False
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)
            return True
        return False

    def kill(self, members: Iterable[Member]) -> None:
        """Kill the members with SIGKILL, and wait for them to exit."""
        chosen = list(members)
        for member in chosen:
            self.send(member, signal.SIGKILL)
        self._wait_dead(chosen, STOP_GRACE_S)

    def crash(self, node: Member) -> None:
        """Kill a node with its supervisor, tasks and services, and wait for them to exit."""
        from raftos.agent.teardown import kill_node

        daemon = self.process(node)
        with defer_signals():
            kill_node(self.home(node).data, daemon.pid if daemon else None)
        self.kill([node])
        self._release_job_directories(node)

    def _release_job_directories(self, node: Member) -> None:
        """Free the paths of a dead node's jobs, so that they resume there as they would on another host."""
        from raftos.agent.job_directories import release_all

        release_all(self.directory, self.home(node).data / "agent" / "work")

    def partition(self, group: Sequence[Member], other: Sequence[Member] | None = None) -> Partition:
        """Drop all traffic between `group` and `other`, by default all other nodes. Earlier partitions stay.

        Raises InvalidInput or Conflict, and then changes nothing.
        """
        added = Partition(_names(group), None if other is None else _names(other))
        added.validate(self.names)
        self._set_partitions(list(dict.fromkeys([*partitions.load(self.directory), added])))
        return added

    def heal(self) -> None:
        """End all partitions."""
        self._set_partitions([])

    def _set_partitions(self, wanted: Sequence[Partition]) -> None:
        late = []
        with defer_signals():
            partitions.save(self.directory, wanted)
            for node in self.machines:
                timeout_s = 0 if self.state(node) == "paused" else PARTITION_TIMEOUT_S
                if (daemon := self.process(node)) and not partitions.notify(
                    daemon.pid, self.directory, timeout_s
                ):
                    late.append(node.name)
        if late:
            raise NotReady(f"{', '.join(late)} did not apply the change in time; see `raftos dev logs`")

    def stop(self, members: Iterable[Member], *, keep_tasks: bool = False) -> None:
        """Stop the members with SIGTERM, and kill those still running after STOP_GRACE_S.

        Their tasks are stopped too, unless `keep_tasks` is set for an immediate restart.
        """
        chosen = list(members)
        for member in chosen:
            self.send(member, signal.SIGTERM)
            self.send(member, signal.SIGCONT)  # A paused process acts on SIGTERM only once it runs.
        self.kill(self._wait_dead(chosen, STOP_GRACE_S))
        if not keep_tasks:
            from raftos.agent.teardown import stop_tasks

            for member in chosen:
                stop_tasks(self.home(member).data)
                self._release_job_directories(member)

    def pause(self, member: Member) -> None:
        """Send SIGSTOP to a member, and wait until it has stopped. Raises Conflict if it is not running."""
        self._signal_living(member, signal.SIGSTOP, "paused")

    def resume(self, member: Member) -> None:
        self._signal_living(member, signal.SIGCONT, "running")

    def _signal_living(self, member: Member, number: signal.Signals, wanted: State) -> None:
        if not self.send(member, number):
            raise Conflict(
                f"{member.name} is not running; `raftos dev restart {member.name[1:]}` starts it again"
            )
        deadline = time.monotonic() + 1.0
        while self.state(member) not in {wanted, "dead", "removed"} and time.monotonic() < deadline:
            time.sleep(POLL_S / 10)

    def _wait_dead(self, members: Sequence[Member], limit_s: float) -> list[Member]:
        """Wait up to `limit_s` for the members to exit, and return those still running."""
        deadline = time.monotonic() + limit_s
        while True:
            left = [member for member in members if self.process(member) is not None]
            self._reap()  # Reap again: a child may have exited while the processes were being checked.
            if not left or time.monotonic() > deadline:
                return left
            time.sleep(POLL_S)

    def forget_processes(self) -> None:
        """Clear the recorded pids, which marks the cluster as stopped rather than crashed."""
        self.heal()
        for member in self.machines:
            member.pid = member.started_s = None
        self._mark_begun()
        self.save()

    @property
    def is_stopped(self) -> bool:
        return all(member.pid is None for member in self.members)

    def purge(self) -> None:
        """Delete the cluster's own files, and no others. The caller must have stopped it. Raises OSError."""
        from raftos.agent.job_directories import ROOT_PREFIX

        folders = [self.home(member).folder for member in self.machines]
        folders += self.directory.glob(f"{ROOT_PREFIX}*")
        _delete_nodes(folders + [self.directory / name for name in self.record.left])
        for file in (self.directory / partitions.FILE, self.secret_file, self.directory / RECORD):
            file.unlink(missing_ok=True)
        with contextlib.suppress(OSError):  # The directory stays if it contains unrelated files.
            self.directory.rmdir()

    def purge_agent(self, agent: Member) -> None:
        """Delete a stopped agent's directory, and drop it from `cluster.json`. Raises OSError."""
        _delete_nodes([self.home(agent).folder])
        self.record.agents.remove(agent)
        self.save()


def _names(nodes: Iterable[Member]) -> tuple[str, ...]:
    return tuple(each.name for each in nodes)


def _delete_nodes(folders: Sequence[Path]) -> None:
    for folder in folders:
        _require_only_own_disks(folder)
    for folder in folders:
        shutil.rmtree(folder, ignore_errors=True)


def _require_only_own_disks(folder: Path) -> None:
    """Raise OSError for a mount in a node's directory, unless it is a disk for the node's own data."""
    data = Home(folder).data
    require_no_mount(folder, allowed=[folder, data, *map(data.joinpath, (*PURGED, VOLUMES))])


@contextlib.contextmanager
def defer_signals() -> Iterator[None]:
    """Defer SIGINT, SIGTERM and SIGHUP during the block, so that a started process's pid is saved."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    pending: list[int] = []
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    before = {number: signal.getsignal(number) for number in numbers}
    for number in numbers:
        signal.signal(number, lambda number, _frame: pending.append(number))
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    if pending:
        signal.raise_signal(pending[0])


def is_unused(directory: Path) -> bool:
    """Whether a directory is empty, apart from leftovers of a `create` that crashed before saving."""
    return all(_is_left_over(file) for file in directory.iterdir())


def _is_left_over(file: Path) -> bool:
    if file.name in {"secret", f"secret{DRAFT}"}:  # Never overwrite an unrelated file named `secret`.
        return file.is_file() and HEX.fullmatch(file.read_bytes()[: 4 * SECRET_BYTES]) is not None
    return file.name == f"{RECORD}{DRAFT}" and file.is_file()


def own_user() -> str | None:
    """None for a uid without a passwd entry, as in many containers. Tasks then run under that uid too."""
    with contextlib.suppress(KeyError):
        return pwd.getpwuid(os.geteuid()).pw_name
    return None
