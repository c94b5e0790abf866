"""A member's directory through the stages of bootstrap.

    FOLDER/
        seat.json     the id it will have, written before anybody is asked
        member.json   the configuration of its daemon, there once it belongs to a cluster
        incarnation   that of the machine when it last belonged to its cluster
        restore.json  the backup that it bootstraps from, until the restore is finished
        rejoin        asks the next start to rejoin under a new id
        data/         journal, snapshots, state; `removed.json` once it was removed

    empty -> seat.json -> (found, or let in) -> incarnation -> member.json: a member
    removed, in a new incarnation -> all that made it a member is deleted -> seat.json with a new id -> empty

Each file is written durably before the next step, so a stop between any two goes on from there. An id is used
by one life alone: from an empty journal on. Whatever else lies in `data/`, such as the contents of files,
stays.
"""

from __future__ import annotations

import fcntl
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from raftos.backup import rejoin
from raftos.common.durable import make_folder, sync_folder, write_file, write_json
from raftos.config import Config, Restore, Start, Voter, load, next_port, save, split_address
from raftos.config.env import apply_overrides
from raftos.errors import StartupError
from raftos.node.directory import REMOVED

MEMBERSHIP = ("journal", "snapshots", "state", "agent", "restoring", "identity.json", "corrupt.json")
"""The parts of `data/` that belong to one id. `identity.json` goes after the data that it tells of."""
NO_INCARNATION = "-"


class Folder:
    """Made for the options of one start. Whatever writes may raise StartupError, for a full disk say."""

    def __init__(self, start: Start) -> None:
        self._start = start
        self._path = Path(start.folder)
        self.data = self._path / "data"
        self.config_file = self._path / "member.json"
        self._restore_file = self._path / "restore.json"
        self.restore_problem: str | None = None
        """Why the last attempt to restore the file contents failed."""

    @contextmanager
    def exclusively(self) -> Iterator[None]:
        """Keep other starts from this folder, which is made if need be."""
        with self._writing():
            if not self._path.is_dir():
                make_folder(self._path)
            lock = os.open(self._path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise StartupError(f"another `raftos start` is using {self._path}; stop it first") from None
            yield
        finally:
            os.close(lock)

    # The member that this is.

    def config(self) -> Config | None:
        """The configuration of the member that is here, as of the last start; None without one."""
        if self.is_removed or self.must_rejoin:
            return None
        if self.config_file.exists():
            return load(self.config_file)
        is_claimed = (self.data / "identity.json").exists() and not self._restore_file.exists()
        if is_claimed or (self.data / "journal").exists():
            raise StartupError(
                f"{self.data} holds data, but there is no {self.config_file.name} beside it; restore that "
                "file, or empty the directory, and this member rejoins its cluster"
            )
        return None

    @property
    def is_removed(self) -> bool:
        """Whether the cluster removed the member that is here."""
        return (self.data / REMOVED).exists()

    @property
    def must_rejoin(self) -> bool:
        return (self._path / rejoin.REQUEST_FILE).exists()

    def belongs(self) -> None:
        """Note that the member belongs to its cluster in this incarnation of the machine."""
        if not self.belonged_in_this_incarnation():
            with self._writing():
                write_file(self._path / "incarnation", self._incarnation)

    def belonged_in_this_incarnation(self) -> bool:
        """Whether it did: then who removed it meant this very machine, and it stays out."""
        try:
            return (self._path / "incarnation").read_bytes() == self._incarnation
        except OSError:
            return False

    @property
    def _incarnation(self) -> bytes:
        return (self._start.incarnation or NO_INCARNATION).encode()

    # From nothing to a member.

    def own_id(self) -> str:
        """The id that this member will have; minted the first time."""
        file = self._path / "seat.json"
        try:
            return str(msgspec.json.decode(file.read_bytes(), type=dict[str, str])["id"])
        except FileNotFoundError:
            return self.mint()
        except (OSError, KeyError, msgspec.MsgspecError) as error:
            raise StartupError(f"cannot read {file}: {error}; remove it to generate a new id") from error

    def mint(self) -> str:
        """Another id, for a folder without data."""
        minted = secrets.token_hex(8)
        with self._writing():
            write_json(self._path / "seat.json", {"id": minted})
        return minted

    def settle(self, cluster: str, cluster_id: str, voters: tuple[Voter, ...], *, joined: bool) -> Config:
        """Make this the folder of a member, durably."""
        config = self.new_config(cluster, cluster_id, self.own_id(), voters, joined=joined)
        self.belongs()
        return self.addressed(config)

    def preview(self) -> Config:
        """The settings that this member will run with; ids are empty before bootstrap. Writes nothing."""
        return self.effective(
            self._with_options(self.config() or self.new_config("", "", "", (), joined=True))
        )

    def effective(self, config: Config) -> Config:
        """Add what is never saved: the environment and the service's name. Raises StartupError."""
        config, service = apply_overrides(config), self._start.service
        names = (*config.names, split_address(service)[0]) if service else config.names
        return msgspec.structs.replace(config, names=names)

    def new_config(
        self, cluster: str, cluster_id: str, own_id: str, voters: tuple[Voter, ...], *, joined: bool
    ) -> Config:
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
            tls=True,
        )
        return rejoin.with_storage_settings(config, self._path)

    def addressed(self, config: Config) -> Config:
        """The configuration with the addresses and paths of this start, written down if they are others."""
        today = self._with_options(config)
        if today != config or not self.config_file.exists():
            with self._writing():
                save(self.config_file, today)
        return today

    def _with_options(self, config: Config) -> Config:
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

    # Restoring.

    def begin_restore(self, restore: Restore) -> None:
        with self._writing():
            write_json(self._restore_file, restore)

    def pending_restore(self) -> Restore | None:
        """The restore that is not finished. The options of this start replace the recorded ones."""
        try:
            recorded = msgspec.json.decode(self._restore_file.read_bytes(), type=Restore)
        except FileNotFoundError:
            return None
        except (OSError, msgspec.MsgspecError) as error:
            raise StartupError(
                f"cannot read {self._restore_file}: {error}; remove it, and finish with `raftos backup "
                "restore TARGET --contents-only`"
            ) from error
        return self._start.restore or recorded

    def end_restore(self) -> None:
        with self._writing():
            self._restore_file.unlink(missing_ok=True)
            sync_folder(self._path)

    def discard_interrupted_restore(self) -> None:
        """Call it without a configuration: the restored state has never run, and the backup still has it."""
        if self._restore_file.exists():
            with self._writing():
                self._delete_membership()
            self.end_restore()

    # And back.

    def forget(self) -> None:
        """Delete all that made this a member, the note that it was removed last."""
        with self._writing():
            self._drop_config()
            self._delete_membership()
        self.mint()
        with self._writing():
            (self.data / REMOVED).unlink()
            sync_folder(self.data)

    def set_aside(self) -> None:
        """Carry out a request to rejoin. No cluster has confirmed it, so nothing is deleted."""
        with self._writing():
            make_folder(self.data)
            self._drop_config()
            rejoin.set_aside(self.data, self.own_id())
            self.mint()
            (self._path / rejoin.REQUEST_FILE).unlink()
            sync_folder(self._path)

    def _drop_config(self) -> None:
        self._restore_file.unlink(missing_ok=True)
        rejoin.drop_config(self.config_file)
        self.config_file.with_suffix(".begun").unlink(missing_ok=True)

    def _delete_membership(self) -> None:
        make_folder(self.data)
        for name in MEMBERSHIP:
            part = self.data / name
            if part.is_dir():
                shutil.rmtree(part)
            else:
                part.unlink(missing_ok=True)
        sync_folder(self.data)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StartupError(
                f"cannot write to {self._path}: {error.strerror}; a member stores all its data there, so "
                "free some space, or choose a writable directory"
            ) from error
