"""`CONFIG.repairs`: what a member must know to repair itself, stored outside its data directory.

A repair is recorded before its first step, and marked done after its last, so the next start finishes it.
"""

from __future__ import annotations

import asyncio
import secrets
import shutil
import time
from pathlib import Path
from typing import Literal

import msgspec
import structlog

from raftos.common.durable import write_file, write_json
from raftos.config import Config
from raftos.errors import UNDECODABLE, StartupError
from raftos.host.retained import CONFIG_COPY, DAMAGED, MEMBERSHIP
from raftos.node.repair.mounts import mount_of, unmounted
from raftos.state.space import file_bytes, require_room

MAX_REPAIRS = 3
WINDOW_S = 24 * 3600
STATE = ("state", "corrupt.json")
"""The entries of the data directory that a rebuild moves."""

_log = structlog.get_logger(__name__)


class Repair(msgspec.Struct):
    at_s: int
    reason: str
    member_id: str
    new_id: str | None
    """The id under which the member rejoins; None if it rebuilds its state."""
    role: Literal["voter", "learner"]
    is_done: bool = False

    @property
    def label(self) -> str:
        """The repair's time as text, which names the directory of its damaged files."""
        return time.strftime("%Y%m%d-%H%M%S", time.gmtime(self.at_s))


class Contents(msgspec.Struct):
    mount: str = ""
    """The journal's mount point at the last start."""
    peers: list[str] = []
    """The endpoints of the other members."""
    replaceable: list[str] = []
    """The ids of the members that have not responded since this one joined."""
    joined_s: int = 0
    repairs: list[Repair] = []
    replaced: str = ""
    """The name of the dead voter that this member has removed."""


class RepairRecord:
    def __init__(self, config_file: Path, config: Config) -> None:
        self.config_file = config_file
        self.config = config
        self.data = Path(config.data_dir)
        self.is_due = asyncio.Event()
        """Set when the running member must stop for a repair."""
        self._file = config_file.with_suffix(".repairs")
        self.contents = Contents()
        try:
            self.contents = msgspec.json.decode(self._file.read_bytes(), type=Contents)
        except (OSError, *UNDECODABLE) as error:
            if not isinstance(error, FileNotFoundError):
                _log.warning("the record of repairs is unreadable", file=str(self._file), reason=str(error))

    @property
    def last(self) -> Repair | None:
        """The last repair of this member id."""
        return next(
            (each for each in self.contents.repairs[-1:] if each.member_id == self.config.member_id), None
        )

    @property
    def pending(self) -> Repair | None:
        """The repair that has begun and must be finished before the member starts, or None."""
        return self.last if self.last and not self.last.is_done and self.config.auto_repair else None

    def save(self) -> None:
        """Write the record durably. Raises StartupError."""
        try:
            write_json(self._file, self.contents)
        except OSError as error:
            raise StartupError(f"{self._file} cannot be written: {error.strerror}") from error

    def note_start(self, *, is_first: bool) -> None:
        """Record the journal's mount point, end any pending repair, and copy the configuration.

        Call it once the data directory has been opened.
        """
        contents = self.contents
        config = self.config
        copy = self.data / CONFIG_COPY
        before = msgspec.json.encode(contents)
        contents.mount = mount_of(self.data / "journal")[0]
        if is_first:
            contents.joined_s = int(time.time())
            contents.replaceable = [
                each.id for each in config.voters if config.joined and config.remove_dead_voters
            ]
        for repair in contents.repairs:  # An operator may have overruled an interrupted repair.
            repair.is_done = True
        try:
            if msgspec.json.encode(contents) != before:
                self.save()
            if not copy.exists() or copy.read_bytes() != self.config_file.read_bytes():
                write_file(copy, self.config_file.read_bytes())
        except (OSError, StartupError) as error:
            _log.warning("this member may be unable to repair itself", reason=str(error))

    def missing_mount(self) -> str | None:
        """Return a message if the journal's filesystem may be unmounted, or else None."""
        journal = self.data / "journal"
        known = self.contents.mount
        missing = unmounted(journal) or (known if known != mount_of(journal)[0] else "")
        return f"its data was on {missing}, which may be unmounted" if missing else None

    def obstacle(self, *, rejoins: bool) -> str | None:
        """Why this member must not repair itself, whatever the state of the others. Raises StartupError."""
        _, device = mount_of(self.data / "journal")
        if not self.config.auto_repair:
            return "`auto_repair` is off"
        if sum(abs(time.time() - each.at_s) < WINDOW_S for each in self.contents.repairs) >= MAX_REPAIRS:
            return (
                f"it was repaired {MAX_REPAIRS} times within a day; check or replace the disk {device}, "
                f"which holds {self.data}, then delete {self._file} and restart it"
            )
        if missing := self.missing_mount():
            return missing
        if not self.contents.mount and not any(self.data.glob("journal/*")):
            return "its data directory may be unmounted"
        if rejoins and not self.config.effective_peer_address:
            return "it advertises no peer address"
        for entry in map(self.data.joinpath, MEMBERSHIP if rejoins else STATE):
            if entry.is_symlink() or mount_of(entry) != mount_of(self.data):
                return f"{entry} is a link or a mount point, and cannot be moved aside"
        if rejoins and mount_of(self.config_file) != mount_of(self.config_file.parent):
            return f"{self.config_file} is on a mount of its own, and cannot be replaced"
        parts = ("state", "snapshots") if rejoins else ("state",)
        size_bytes = sum(max(map(file_bytes, self.data.glob(f"{part}/*")), default=0) for part in parts)
        try:
            require_room(self.data if self.data.exists() else self.data.parent, size_bytes)
        except OSError:
            return f"{self.data} needs {(size_bytes >> 20) + 1} MiB for a new copy; free some space"
        self.save()  # A permit that it cannot use would hold up the others.
        return None

    def begin(self, reason: str, role: Literal["voter", "learner"], *, rejoins: bool) -> None:
        """Record a permitted repair. Raises StartupError."""
        before = self.contents.repairs
        new_id = secrets.token_hex(8) if rejoins else None
        repair = Repair(
            max([int(time.time()), *(each.at_s + 1 for each in before)]),
            reason,
            self.config.member_id,
            new_id,
            role,
        )
        self.contents.repairs = [*before, repair][-MAX_REPAIRS:]
        try:
            self.save()
        except StartupError:
            self.contents.repairs = before
            raise

    def finish(self, repair: Repair) -> None:
        """Mark a repair as done, and delete the damaged files of all but the latest. Raises StartupError."""
        repair.is_done = True
        self.save()
        older = sorted(
            each for each in self.data.glob(f"{DAMAGED}/[0-9]*-[0-9]*") if each.name != repair.label
        )
        for folder in older[: 1 - MAX_REPAIRS]:
            shutil.rmtree(folder, ignore_errors=True)
