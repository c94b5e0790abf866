"""A local cluster of real daemons: a list of homes (`common/member_dir.py`), and their processes.

    DIRECTORY/
        cluster.json     the record: ids, addresses, and pid and start time of each daemon
        secret           the shared secret, 32 bytes as hex, mode 0600
        n1/              the home of one member
        n4-ID/           the home of a member that was removed

Rules. A process is ours only if its pid, its start time and its command line all match the record, so
that a pid the system has given to somebody else is never signalled. Ids are minted once; addresses are
attributes: a cluster that starts again keeps its ports where they are still free. The record is written
after every process that is started, so that whatever happens next, `stop` finds it. A member that once
had data is never started without: under its old id it would have forgotten what it promised.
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
from raftos.common.textinput import MAX_SECRET_BYTES, read_text
from raftos.errors import Conflict, InvalidInput, NotFound, StartupError
from raftos.security.keys import administrator, pin_of
from raftos_cli.common.member_dir import Home, Seat, make_private_folder
from raftos_cli.common.ports import hold_port

State = Literal["running", "paused", "dead", "removed"]
"""`removed`: it does not run, and would not start again, as it belongs to the cluster no more."""

BACKUP_SECRETS = ("RAFTOS_BACKUP_PASSPHRASE", "AWS_")
FORMAT = 1
RECORD = "cluster.json"
SECRET_BYTES = 32
HEX = re.compile(rb"[0-9a-f]{0,64}")
"""A secret, or as much of it as was written."""
START_TIME_TOLERANCE_S = 2.0
"""The system derives start times from its clock, so they move a little when the clock is corrected."""
STOP_GRACE_S = 5.0
POLL_S = 0.02


class Member(Seat):
    """One daemon of the record. `pid` and `started_s` (seconds since 1970) are None while it is stopped."""

    pid: int | None = None
    started_s: float | None = None
    joined: bool = False
    """It came later: the cluster tells it who votes."""
    removed: bool = False
    """The others went on without it (`dev recover`), and it may not know."""
    begun: bool = False
    """It had data, and may have promised something: it never starts with an empty directory again."""

    @property
    def number(self) -> int:
        return int(self.name.removeprefix("n"))


class Record(msgspec.Struct):
    """What `cluster.json` holds."""

    cluster: str
    """Its name, which its context has as well."""
    cluster_id: str
    members: list[Member]
    format: int = FORMAT
    left: list[str] = []
    """The folders of members that were removed."""
    restoring: bool = False
    """Not every member has been given the state of the snapshot it is to begin with."""
    pending_backup: str = ""
    """The id of the backup whose file contents are still being restored."""
    agents: list[Member] = []
    """Machines that run tasks and are no members; they have no ports."""
    authority: str = ""
    """With TLS, the certificate that the cluster is known by."""
    etcd: bool = False
    """Members have a listener for etcd's protocol."""


class DevCluster:
    """The cluster of one directory."""

    def __init__(self, directory: Path, record: Record) -> None:
        self.directory = directory
        self.record = record
        self._children: list[subprocess.Popen[bytes]] = []

    @classmethod
    def create(cls, directory: Path, size: int, *, name: str = "dev", restoring: bool = False) -> DevCluster:
        """A new cluster of `size` members in an unused or missing directory. Raises InvalidInput."""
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
                cluster.speak_tls()
            cluster.save()
        except BaseException:  # A full disk, Ctrl-C: nothing half made is to stay.
            cluster.purge()
            raise
        return cluster

    @classmethod
    def open(cls, directory: Path, *, half_made: bool = False) -> DevCluster:
        """The cluster recorded in a directory; only `half_made` also one that is still being restored.

        Raises NotFound, Conflict for a half made one, InvalidInput for a damaged record.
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
        return cls(directory, record)

    @property
    def members(self) -> list[Member]:
        return self.record.members

    @property
    def machines(self) -> list[Member]:
        """Everything that has a process: members, then agents."""
        return [*self.record.members, *self.record.agents]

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
        """Where software finds the members that speaks etcd's protocol."""
        return [f"{member.scheme}://{member.host}:{member.etcd_port}" for member in self.active]

    def speak_tls(self) -> None:
        """From the next start on, which has to be one of all members."""
        from raftos.security.certificates import Authority

        self.record.authority = Authority(self.secret()).pem
        for member in self.members:
            member.tls = True

    def context(self) -> contexts.Context:
        """Everything a client needs to reach this cluster, as its administrator."""
        authority = self.record.authority
        token = administrator(self.secret(), pin_of(authority))
        return contexts.Context(tuple(self.endpoints), str(token), self.record.cluster, authority)

    def home(self, member: Member) -> Home:
        return self.home_named(member.name)

    def home_named(self, name: str) -> Home:
        """The folder of a member that may not be on record yet."""
        return Home(self.directory / name, self.secret_file)

    def member(self, number: int) -> Member:
        """The member with a 1-based number. Raises InvalidInput."""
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
        """Those that belong to the cluster and have joined it."""
        return [each for each in self.members if not (self.is_removed(each) or self.home(each).is_joining)]

    def is_removed(self, member: Member) -> bool:
        """Whether it was removed from the cluster, as it knows itself or as the others decided without it."""
        return member.removed or self.home(member).is_removed

    def has_lost_data(self, member: Member) -> bool:
        return member.begun and not self.home(member).has_data

    def loss(self, member: Member) -> str:
        """What to say of a member that has lost its data."""
        return (
            f"{member.name} has lost its data, {self.home(member).data}; starting it empty could lose "
            "committed writes"
        )

    def note_begun(self) -> None:
        """Put on record which members have data by now, as a daemon that has promised anything does."""
        if self._mark_begun():
            self.save()

    def _mark_begun(self) -> bool:
        """Whether there were any that have begun since the last time."""
        begun = [each for each in self.members if not each.begun and self.home(each).has_data]
        for member in begun:
            member.begun = True
        return bool(begun)

    def refuse_to_start(self, member: Member) -> None:
        """Raises Conflict for a member that would not start, with what brings it back."""
        if self.is_removed(member):
            raise Conflict(
                f"{member.name} was removed from the cluster; `raftos dev rejoin {member.number}` rejoins "
                "it with a new id"
            )
        home = self.home(member)
        if home.is_joining:
            how = f"rejoin {member.number}" if home.data.exists() else "add"
            raise Conflict(f"{member.name} has not joined yet; `raftos dev {how}` finishes it")
        if self.has_lost_data(member):
            raise Conflict(
                f"{self.loss(member)}; `raftos dev rejoin {member.number}` rejoins it with a new id"
            )
        if not home.config_file.exists():
            raise Conflict(
                f"{member.name} has no configuration, {home.config_file}; `raftos dev stop` and `raftos dev "
                f"start` write it again, `raftos dev rejoin {member.number}` rejoins it"
            )

    def enter(self, member: Member) -> None:
        """Put a new member on record, or the new id of one that joins anew."""
        others = [each for each in self.members if each.name != member.name]
        self.record.members = sorted([*others, member], key=lambda each: each.number)
        self.save()

    def leave(self, member: Member, *, purge: bool) -> None:
        """Take a member off the record that was removed and has ended; its folder is kept unless `purge`."""
        folder = self.home(member).folder
        if folder.exists():
            if purge:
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
        """Start an agent, which is told how to reach the members now, and record it. Raises StartupError."""
        user = pwd.getpwuid(os.geteuid()).pw_name
        context = self.context()
        access = contexts.Target(context.endpoints, context.token, authority=context.authority)
        config = self.home(agent).configure_agent(agent.name, self.record.cluster, access, task_user=user)
        agent.id = config.member_id
        self.spawn(agent)

    # --- addresses ---------------------------------------------------------------------------

    def assign_ports(self, first_port: int | None) -> None:
        """Give every active member two ports that are free now, and write all configurations.

        The API ports are `first_port` and those after it if given; otherwise, and for the peer
        ports, those of the last time if still free. Raises StartupError for a taken `first_port`.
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
                voters=tuple(each.voter() for each in self._known_to(member)),
                joined=member.joined,
                task_user=pwd.getpwuid(os.geteuid()).pw_name,
            )

    def _known_to(self, member: Member) -> list[Member]:
        """The members to begin with; for one that joined later, all the others."""
        if member.joined:
            return [each for each in self.active if each is not member]
        return [each for each in self.active if not each.joined]

    # --- processes ---------------------------------------------------------------------------

    def process(self, member: Member) -> psutil.Process | None:
        """The living daemon of a member, or None. Never a process that merely has its pid."""
        if member.pid is None or member.started_s is None:
            return None
        self._reap()
        try:
            process = psutil.Process(member.pid)
            same_start = abs(process.create_time() - member.started_s) < START_TIME_TOLERANCE_S
            ended = process.status() in {psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD}
            ours = same_start and not ended and str(self.home(member).config_file) in process.cmdline()
        except (psutil.NoSuchProcess, psutil.AccessDenied):
            return None
        return process if ours else None

    def _reap(self) -> None:
        """A child of ours that has ended leaves the process table only when asked."""
        for child in self._children:
            child.poll()

    def _reap_all(self, members: Sequence[Member]) -> None:
        """Wait for children that were killed: one that is about to end has lost its command line already."""
        killed = {member.pid for member in members}
        for child in self._children:
            if child.pid in killed:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    child.wait(STOP_GRACE_S)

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

    def spawn(self, member: Member) -> None:
        """Start a member's daemon as a session of its own, and record it. Raises StartupError."""
        with undisturbed():
            self._spawn(member)

    def _spawn(self, member: Member) -> None:
        home = self.home(member)
        command = [sys.executable, "-m", "raftos", "--config", str(home.config_file)]
        try:
            with home.private(home.log_file).open("ab") as log:
                child = subprocess.Popen(
                    command,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd=home.folder,
                    # Tasks can read a member's environment in /proc, and `backup restore` has secrets there.
                    env={k: v for k, v in os.environ.items() if not k.startswith(BACKUP_SECRETS)},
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
                time.sleep(POLL_S / 10)  # A new program has no command line yet, by which it is known.
        except BaseException:
            child.kill()  # What is not on record would never be stopped.
            child.wait()
            raise

    def send(self, member: Member, number: signal.Signals) -> bool:
        """Send a signal to a living member; False if it is dead."""
        process = self.process(member)
        if process is None:
            return False
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)
            return True
        return False

    def kill(self, members: Iterable[Member]) -> None:
        """End members at once, as a power cut would, and wait until they are gone."""
        chosen = list(members)
        for member in chosen:
            self.send(member, signal.SIGKILL)
        self._wait_dead(chosen, STOP_GRACE_S)
        self._reap_all(chosen)

    def stop(self, members: Iterable[Member], *, keep_tasks: bool = False) -> None:
        """End members in good order; those that have not ended after the grace are killed.

        So are their tasks, but with `keep_tasks` for a daemon that starts again at once.
        """
        chosen = list(members)
        for member in chosen:
            self.send(member, signal.SIGTERM)
            self.send(member, signal.SIGCONT)  # A paused process acts on SIGTERM only once it runs.
        self.kill(self._wait_dead(chosen, STOP_GRACE_S))
        if not keep_tasks:
            keepers = [keeper for member in chosen if (keeper := self.home(member).keeper()) is not None]
            for keeper in keepers:
                with contextlib.suppress(psutil.NoSuchProcess):
                    keeper.terminate()
            psutil.wait_procs(keepers, STOP_GRACE_S)

    def pause(self, member: Member) -> None:
        """Freeze a member; returns once the system says it is stopped. Raises Conflict."""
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
        """Wait for members to end; returns those that have not within the limit."""
        deadline = time.monotonic() + limit_s
        while True:
            left = [member for member in members if self.process(member) is not None]
            self._reap()  # One may have ended between being asked and being looked at.
            if not left or time.monotonic() > deadline:
                return left
            time.sleep(POLL_S)

    def forget_processes(self) -> None:
        """Record that nothing runs any more: this cluster was stopped, not struck down."""
        for member in self.machines:
            member.pid = member.started_s = None
        self._mark_begun()
        self.save()

    @property
    def is_stopped(self) -> bool:
        return all(member.pid is None for member in self.members)

    def purge(self) -> None:
        """Delete everything the cluster keeps, and nothing else. The caller has stopped it."""
        for member in self.machines:
            shutil.rmtree(self.home(member).folder, ignore_errors=True)
        for name in self.record.left:
            shutil.rmtree(self.directory / name, ignore_errors=True)
        for file in (self.secret_file, self.directory / RECORD):
            file.unlink(missing_ok=True)
        with contextlib.suppress(OSError):  # Somebody else's files are in it: it stays.
            self.directory.rmdir()


@contextlib.contextmanager
def undisturbed() -> Iterator[None]:
    """Until this is done, Ctrl-C and the ends of terminals wait: a process unknown to anybody would stay."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    waiting: list[int] = []
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    before = {number: signal.getsignal(number) for number in numbers}
    for number in numbers:
        signal.signal(number, lambda number, _frame: waiting.append(number))
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    if waiting:
        signal.raise_signal(waiting[0])


def is_unused(directory: Path) -> bool:
    """Whether it is empty, but for what a creation left that was struck down before there was a record."""
    return all(_is_left_over(file) for file in directory.iterdir())


def _is_left_over(file: Path) -> bool:
    if file.name in {"secret", f"secret{DRAFT}"}:  # A secret of somebody else's is not ours to replace.
        return file.is_file() and HEX.fullmatch(file.read_bytes()[: 4 * SECRET_BYTES]) is not None
    return file.name == f"{RECORD}{DRAFT}" and file.is_file()
