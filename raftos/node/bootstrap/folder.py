"""What the stages of bootstrap add to a member's directory (`raftos/host/home.py`).

    FOLDER/
        seat.json     the member's future id, written before any seed is contacted
        member.json   the daemon's configuration, written once it belongs to a cluster
        incarnation   the host's incarnation when the member last belonged to its cluster
        restore.json  the backup that it bootstraps from, until the restore is finished
        seeds         the seeds and the service of the last start, which `raftos recover` asks
        rejoin        asks the next start to rejoin under a new id
        data/         journal, snapshots, state; `removed.json` once it was removed

    empty -> seat.json -> (bootstrap or join) -> member.json -> incarnation: a member
    removed, in a new incarnation -> membership deleted -> seat.json with a new id -> empty

Each file is written durably before the next step, so bootstrap resumes after a crash. An id is never reused
with a new journal. Other data in `data/`, such as file contents and volumes, survives a change of id.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import msgspec

from raftos.agent.accounts import default_uid_base
from raftos.common.durable import make_folder, sync_folder, write_file, write_json
from raftos.config import Config, Restore, Start, Voter, load, next_port, save, split_address
from raftos.config.env import apply_overrides
from raftos.errors import Conflict, StartupError
from raftos.host import retained
from raftos.host.address import SUFFIX
from raftos.host.home import Home
from raftos.node.directory import REMOVED

NO_INCARNATION = "-"


class Folder:
    """The directory of one `raftos start`. Methods that write raise StartupError, as on a full disk."""

    def __init__(self, start: Start) -> None:
        self._start = start
        self._home = home = Home(Path(start.folder))
        self._path = home.folder
        self.data = home.data
        self.config_file = home.config_file
        self.stopped_id: str | None = None
        """The former id whose tasks this start has stopped."""
        self._restore_file = self._path / "restore.json"
        self._incarnation_file = self._path / "incarnation"
        self.is_restoring = False
        """Whether this process has file contents left to restore."""
        self.restore_problem: str | None = None
        """Why the last attempt to restore the file contents failed."""

    @contextmanager
    def exclusively(self) -> Iterator[None]:
        """Create the directory if necessary, and lock it against other starts during the block."""
        with ExitStack() as held:
            with self._writing():
                if not self._path.is_dir():
                    make_folder(self._path)
                held.enter_context(self._home.exclusively())
            yield

    # Inspecting the member that the directory already contains.

    def config(self) -> Config | None:
        """Return the saved configuration of this directory's member; None if it has no usable membership."""
        if self.is_removed or self.must_rejoin:
            return None
        if self.config_file.exists():
            return load(self.config_file)
        is_claimed = self._home.has_data and not self._restore_file.exists()
        if is_claimed or (self.data / "journal").exists():
            raise StartupError(
                f"{self.data} holds data, but there is no {self.config_file.name} beside it; restore that "
                "file, or run `raftos start --rejoin --offline`, which keeps the file contents and volumes"
            )
        return None

    @property
    def is_removed(self) -> bool:
        """Whether the cluster removed this directory's member."""
        return self._home.is_removed

    @property
    def must_rejoin(self) -> bool:
        """Whether an operator has requested a rejoin under a new id."""
        return (self._path / retained.REQUEST_FILE).exists()

    def record_incarnation(self) -> None:
        """Record that the member is in the cluster, by saving the id that changes if its host is replaced."""
        if not self.belonged_in_this_incarnation():
            with self._writing():
                write_file(self._incarnation_file, self._incarnation)

    def belonged_in_this_incarnation(self) -> bool:
        """Return whether the member has been in the cluster since its host was last replaced.

        If so, a removed member must not rejoin automatically.
        """
        try:
            return self._incarnation_file.read_bytes() == self._incarnation
        except OSError:
            return False

    @property
    def _incarnation(self) -> bytes:
        return (self._start.incarnation or NO_INCARNATION).encode()

    def record_seeds(self) -> None:
        """Save the seeds and the service name for offline commands, which do not get the daemon's options."""
        seeds = [each for each in (*self._start.seeds, self._start.service) if each]
        if seeds != self._home.seeds():
            with suppress(OSError):  # A member must start on a full disk too.
                write_file(self._home.seeds_file, "\n".join(seeds).encode())

    # Becoming a member.

    def own_id(self) -> str:
        """Return the id that this member will have, generated on first use."""
        file = self._path / retained.SEAT
        try:
            return str(msgspec.json.decode(file.read_bytes(), type=dict[str, str])["id"])
        except FileNotFoundError:
            return self.generate_id()
        except (OSError, KeyError, msgspec.MsgspecError) as error:
            raise StartupError(f"cannot read {file}: {error}; remove it to generate a new id") from error

    def unused_id(self) -> str:
        """Return the id under which to join: a new one, if the saved one has been a member's."""
        return self.generate_id() if self._incarnation_file.exists() else self.own_id()

    def generate_id(self) -> str:
        """Generate and save a new member id. The directory must have no journal."""
        minted = secrets.token_hex(8)
        with self._writing():
            write_json(self._path / retained.SEAT, {"id": minted})
            self._incarnation_file.unlink(missing_ok=True)
            sync_folder(self._path)
        return minted

    def save_membership(
        self, cluster: str, cluster_id: str, voters: tuple[Voter, ...], *, joined: bool
    ) -> Config:
        """Durably save the configuration that makes this directory a member's, and return it."""
        config = self.new_config(cluster, cluster_id, self.own_id(), voters, joined=joined)
        config = self.update_addresses(config)
        self.record_incarnation()
        with self._writing():
            (self._path / retained.FORMER_CONFIG).unlink(missing_ok=True)
        return config

    def preview(self) -> Config:
        """The settings that this member will run with; ids are empty before bootstrap. Writes nothing."""
        return self.effective(self.with_options(self.config() or self.empty_config()))

    def empty_config(self) -> Config:
        """Return the settings of a member that belongs to no cluster yet."""
        return self.new_config("", "", "", (), joined=True)

    def effective(self, config: Config) -> Config:
        """Return `config` plus unsaved settings: the environment and service name. Raises StartupError."""
        config = apply_overrides(config)
        service = self._start.service
        names = (*config.names, split_address(service)[0]) if service else config.names
        return msgspec.structs.replace(
            config, names=names, peer_seeds=tuple(map(next_port, self._start.seeds))
        )

    def new_config(
        self, cluster: str, cluster_id: str, own_id: str, voters: tuple[Voter, ...], *, joined: bool
    ) -> Config:
        """Build a member's configuration from the start options and its former settings, unsaved."""
        start = self._start
        config = Config(
            cluster=cluster,
            cluster_id=cluster_id,
            member_id=own_id,
            name=start.name,
            data_dir=str(self.data),
            secret_file=start.secret_file,
            voters=voters,
            joined=joined,
            peer_address=start.peer_address,
            api_address=start.listen,
            task_uid_base=default_uid_base(None),
            tls=True,
        )
        return retained.with_former_settings(config, self._path)

    def update_addresses(self, config: Config) -> Config:
        """Apply this start's addresses and paths to the configuration, and save it if it changed."""
        updated = self.with_options(config)
        with self._writing():  # With seeds, the address is always a given one.
            if (origin := self.config_file.with_suffix(SUFFIX)).exists():
                origin.unlink()
        if updated != config or not self.config_file.exists():
            with self._writing():
                save(self.config_file, updated)
        return updated

    def with_options(self, config: Config) -> Config:
        """Return `config` with this start's name, addresses and paths."""
        start = self._start
        return msgspec.structs.replace(
            config,
            name=start.name,
            data_dir=str(self.data),
            secret_file=start.secret_file,
            api_address=start.listen,
            peer_address=next_port(start.listen),
            advertised_endpoint=start.endpoint,
            advertised_peer_address=start.peer_address,
            tasks=config.tasks if start.tasks is None else start.tasks,
        )

    # Restoring from a backup.

    def begin_restore(self, restore: Restore) -> None:
        """Record a restore durably, so that a restart resumes it."""
        with self._writing():
            write_json(self._restore_file, restore)

    def pending_restore(self) -> Restore | None:
        """The settings of an unfinished restore, or None. Current start options override the saved ones."""
        try:
            recorded = msgspec.json.decode(self._restore_file.read_bytes(), type=Restore)
        except FileNotFoundError:
            return None
        except (OSError, msgspec.MsgspecError) as error:
            raise StartupError(
                f"cannot read {self._restore_file}: {error}; remove it, and finish with `raftos backup "
                "restore TARGET --contents-only`"
            ) from error
        return msgspec.structs.replace(self._start.restore or recorded, backup_id=recorded.backup_id)

    def end_restore(self) -> None:
        """Durably delete the record of a restore."""
        with self._writing():
            self._restore_file.unlink(missing_ok=True)
            sync_folder(self._path)

    def discard_interrupted_restore(self) -> None:
        """Delete a half-restored state, which has never run. Call it only if there is no configuration."""
        if self._restore_file.exists():
            with self._writing():
                make_folder(self.data)
                retained.delete(self.data, retained.MEMBERSHIP)
            self.end_restore()

    # Leaving a cluster.

    def forget(self) -> None:
        """Delete the membership and generate a new id. `removed.json` is deleted last, for crash safety."""
        with self._writing():
            self.end_restore()
            self._home.reset("", delete=retained.MEMBERSHIP)
            self.generate_id()
            (self.data / REMOVED).unlink()
            sync_folder(self.data)

    def set_aside(self) -> None:
        """Prepare a requested rejoin: move the member's data aside, and generate a new id.

        The data is not deleted, because no cluster has confirmed the rejoin.
        """
        with self._writing():
            self.end_restore()
            self._home.reset(self.own_id())
            self.generate_id()
            (self._path / retained.REQUEST_FILE).unlink()
            sync_folder(self._path)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Convert the errors of locking or writing the directory in the block into StartupError."""
        try:
            yield
        except Conflict as error:
            raise StartupError(f"another `raftos start` is using {self._path}; stop it first") from error
        except OSError as error:
            raise StartupError(
                f"cannot write to {self._path}: {error.strerror}; a member stores all its data there, so "
                "free some space, or choose a writable directory"
            ) from error
