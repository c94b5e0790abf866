"""Offline commands, run while the daemon is stopped: inspect or restore a snapshot, and recover a member.

    python -m raftos snapshot inspect FILE
    python -m raftos snapshot restore FILE --config CONFIG
    python -m raftos recover --config CONFIG [--truncate-journal | --without NAME...] [--yes CLUSTER]

The CLI runs these as subprocesses, because it does not import consensus. The result goes to stdout as one
JSON object, and messages to stderr; an error determines the exit code. `snapshot inspect` also runs on
Windows and macOS, so modules that need Linux are imported on use.

**Restoring** fills the empty data directory of an initial member of a new cluster. The state in the file gets
the new cluster's id, and becomes the snapshot from which the member starts:

    identity.json -> restoring/ (the state, then the snapshot made of it) -> snapshots/

The last step is an atomic rename, so an interrupted restore can be run again.

**Recovering** makes a stopped member the only voter of its cluster (`raftos/consensus/quorum_recovery.py`).
"""

from __future__ import annotations

import argparse
import shutil
import sqlite3
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

import msgspec

from raftos.backup.results import DamagedBackup
from raftos.backup.state_copy import require_restorable, use_rollback_journal, verify_snapshot
from raftos.common.durable import DRAFT, sync_folder
from raftos.common.sqlite_features import require_sqlite
from raftos.config import Config, load
from raftos.consensus import snapshots
from raftos.consensus.configuration import decode, encode
from raftos.consensus.journal import FileStorage, JournalIdentity
from raftos.consensus.journal.tail import Tail, damaged_tail, discard
from raftos.consensus.quorum_recovery import make_sole_voter
from raftos.consensus.startup import first_configuration
from raftos.errors import UNDECODABLE, InvalidInput, RaftosError, StartupError
from raftos.levels import unreadable
from raftos.state.adoption import adopt
from raftos.state.machine import Machine
from raftos.state.snapshot import copied, require_usable

if TYPE_CHECKING:
    from raftos.node.directory import DataDirectory

WORDS = ("snapshot", "recover")
"""The offline subcommands of `python -m raftos`; any other arguments run a daemon."""
RESTORING = "restoring"
INTERRUPTED = 130
_ALLOWED_BEFORE_RESTORE = {"identity.json", f"identity.json{DRAFT}", RESTORING, "files"}
"""The entries allowed in a directory to restore into: chunks, and leftovers of an interrupted restore."""


class Inspected(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot file's header fields, and whether its contents passed verification."""

    file: str
    size_bytes: int
    state_bytes: int
    cluster_id: str
    index: int
    term: int
    revision: int
    time_ms: int
    created_ms: int
    version: str
    state_hash: str
    members: list[dict[str, str]]
    ok: bool
    trouble: str | None = None
    digest: str | None = None


class Restored(msgspec.Struct, frozen=True):
    """The result of restoring a snapshot into a member's data directory."""

    member: str
    data_dir: str
    index: int
    revision: int
    warning: str = ""
    """Which clients of the former cluster will be refused."""


class RecoveredMember(msgspec.Struct, frozen=True):
    """The result of a recovery: the sole remaining voter, and the ids of the dropped members."""

    member: str
    cluster: str
    index: int
    term: int
    dropped: list[str]


def main(arguments: Sequence[str]) -> int:
    """Run an offline command. Returns the exit code."""
    options = _parser().parse_args(arguments)
    try:
        require_sqlite()
        value = options.run(options)
    except RaftosError as error:
        sys.stderr.write(f"raftos: {error.message}\n")
        return error.exit_code
    except KeyboardInterrupt:
        sys.stderr.write("\n")
        return INTERRUPTED
    sys.stdout.write(msgspec.json.encode(value).decode() + "\n")
    return 1 if isinstance(value, Inspected) and not value.ok else 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m raftos", description="Offline maintenance of a raftos cluster's files."
    )
    words = parser.add_subparsers(required=True)
    snapshot = words.add_parser("snapshot", help="snapshot files").add_subparsers(required=True)
    inspect_ = snapshot.add_parser("inspect", help="verify a snapshot file and print a summary")
    inspect_.add_argument("file", type=Path)
    inspect_.set_defaults(run=lambda options: inspect(options.file))
    restore_ = snapshot.add_parser(
        "restore", help="restore a snapshot into the empty data directory of an initial member"
    )
    restore_.add_argument("file", type=Path)
    restore_.add_argument("--config", required=True, type=Path)
    restore_.add_argument("--paused", action="store_true", help="start no task, trigger or service")
    restore_.add_argument("--plaintext", action="store_true", help="allow a member without a key")
    restore_.set_defaults(
        run=lambda options: restore(
            options.file, _config(options.config), paused=options.paused, plaintext=options.plaintext
        )
    )
    recover_ = words.add_parser("recover", help="make a stopped member the only voter of its cluster")
    recover_.add_argument("--config", required=True, type=Path)
    recover_.add_argument(
        "--yes", metavar="CLUSTER", help="the cluster's name, to skip the confirmation prompt"
    )
    recover_.add_argument(
        "--truncate-journal", action="store_true", help="only discard a damaged end of the journal"
    )
    recover_.add_argument(
        "--without", metavar="NAME", action="append", default=[], help="give up this unresponsive member"
    )
    recover_.set_defaults(run=_run_recovery)
    return parser


def _run_recovery(options: argparse.Namespace) -> RecoveredMember | Tail:
    if not options.truncate_journal:
        return recover(_config(options.config), options.yes, without=options.without)
    if options.without:
        raise InvalidInput("--truncate-journal keeps all members, so it takes no --without")
    return truncate_journal(_config(options.config), options.yes)


def _config(file: Path) -> Config:
    """Load a configuration file, and unlock its encrypted data. Raises InvalidInput, StartupError."""
    from raftos.encryption.storage import unlock_node

    try:
        config = load(file)
    except StartupError as error:
        raise InvalidInput(error.message) from error
    unlock_node(file)
    return config


# Inspecting and restoring snapshots.


def inspect(file: Path) -> Inspected:
    """Verify a whole snapshot file. Raises RaftosError only if its header is unreadable."""
    summary = None
    trouble = None
    with _open(file) as source:
        header = snapshots.read_header(source)
        source.seek(0)
        try:
            summary = verify_snapshot(source)
        except DamagedBackup as error:
            trouble = error.message
        except OSError as error:
            trouble = f"cannot read {file}: {error.strerror}"
    return Inspected(
        file=str(file),
        size_bytes=file.stat().st_size,
        state_bytes=header.raw_bytes,
        cluster_id=header.cluster_id,
        index=header.index,
        term=header.term,
        revision=header.revision,
        time_ms=header.time_ms,
        created_ms=header.created_ms,
        version=header.version,
        state_hash=header.state_hash.hex(),
        members=_members_in(header.configuration),
        ok=summary is not None,
        trouble=trouble,
        digest=summary.digest if summary else None,
    )


def _members_in(configuration: bytes) -> list[dict[str, str]]:
    """Decode a snapshot's Raft configuration for display. Raises InvalidInput."""
    try:
        peers = decode(configuration).peers if configuration else ()
    except UNDECODABLE as error:
        raise InvalidInput(f"this version of raftos cannot read the cluster's membership: {error}") from error
    return [{"id": peer.id, "address": peer.address, "standing": str(peer.standing)} for peer in peers]


def restore(file: Path, config: Config, *, paused: bool = False, plaintext: bool = False) -> Restored:
    """Restore a snapshot as the initial state of a member of a new cluster. Raises RaftosError."""
    from raftos.node.directory import DataDirectory

    if config.joined:
        raise InvalidInput(
            "a snapshot is restored on the initial members of a new cluster; this one joined later"
        )
    folder = Path(config.data_dir)
    _require_unused(folder)
    _check_encryption(file, config, plaintext=plaintext)
    with DataDirectory(config) as directory:
        directory.claim()
        work = folder / RESTORING
        try:
            shutil.rmtree(work, ignore_errors=True)
            work.mkdir(mode=0o700)
            header, warning = _convert_snapshot(file, config, work, paused=paused)
            work.rename(folder / "snapshots")
            sync_folder(folder)
        except (OSError, sqlite3.Error) as error:
            raise StartupError(f"cannot write to {folder}: {error}; nothing was restored") from error
    return Restored(config.name, config.data_dir, header.index, header.revision, warning)


def _require_unused(folder: Path) -> None:
    """Raise InvalidInput if a directory holds data that a restore would overwrite."""
    if folder.is_dir() and (found := {each.name for each in folder.iterdir()} - _ALLOWED_BEFORE_RESTORE):
        raise InvalidInput(
            f"{folder} is not empty (it holds {', '.join(sorted(found))}); a snapshot is restored into an "
            "empty data directory only, nothing was changed"
        )


def _check_encryption(file: Path, config: Config, *, plaintext: bool) -> None:
    """Raise InvalidInput if the snapshot's cluster required encryption, and this member would not comply."""
    from raftos.encryption.key_source import SET_KEY
    from raftos.encryption.storage import declare_plaintext
    from raftos.node.encryption import disk_state

    with _open(file) as source:
        header = snapshots.read_header(source)
    if plaintext:
        declare_plaintext(Path(config.data_dir))
    if header.requires_encryption and disk_state(config) == "undeclared":
        raise InvalidInput(
            f"the snapshot's cluster requires encryption at rest, but {config.name} would store its data "
            f"unencrypted; {SET_KEY}, or allow that with --plaintext"
        )


def _convert_snapshot(
    file: Path, config: Config, work: Path, *, paused: bool
) -> tuple[snapshots.Header, str]:
    """Convert the old cluster's snapshot to one of the new cluster, and return its header and a warning."""
    from raftos.node.restored_secret import check_restored_secret

    state = work / "state.db"
    with _open(file) as source, state.open("wb") as target:
        decoder = snapshots.Decoder(source)
        if why := unreadable(decoder.header.state_format):
            raise InvalidInput(f"{file} {why}")
        for piece in decoder.chunks():
            target.write(piece)
        use_rollback_journal(target)
    with closing(sqlite3.connect(state)) as db:
        require_restorable(db, decoder.header)
    require_usable(state, decoder.header.cluster_id)
    adopt(state, config.cluster_id, paused=paused)
    warning = check_restored_secret(state, config)
    header = msgspec.structs.replace(
        decoder.header,
        cluster_id=config.cluster_id,
        configuration=encode(first_configuration(config)),
        state_format=copied(state).format,
        raw_bytes=state.stat().st_size,
        is_disputed=False,  # The new cluster has no other state.
        requires_encryption=False,  # `adopt` has cleared it.
    )
    store = snapshots.SnapshotStore(FileStorage(work), config.cluster_id)
    try:
        store.write(header, snapshots.pieces_of(state))
    finally:
        store.close()
    state.unlink()
    return header, warning


def _open(file: Path) -> BinaryIO:
    try:
        return file.open("rb")
    except OSError as error:
        raise InvalidInput(f"cannot read {file}: {error.strerror}") from error


# Recovery from the loss of a quorum.


def recover(
    config: Config,
    answer: str | None,
    ask: Callable[[], str] = sys.stdin.readline,
    *,
    without: Sequence[str] = (),
) -> RecoveredMember:
    """Make a stopped member the only voter, after confirmation by cluster name. Raises RaftosError.

    `without` must name each member that accepts a connection, but does not respond.
    """
    from raftos.node.running_members import require_others_stopped

    with _stopped_member(config) as directory:
        if answer is None:  # Spare the operator a prompt. Members may start while it waits, so check again.
            require_others_stopped(config, without)
        _confirm(config, answer, ask, _warning(config))
        require_others_stopped(config, without)
        # The recovered state may not know newer chunks on disk. Deleting the owner record makes garbage
        # collection keep them for seven days.
        (directory.path / "files" / "owner.json").unlink(missing_ok=True)
        done = make_sole_voter(directory.path, config)
    return RecoveredMember(config.name, config.cluster, done.index, done.term, list(done.dropped))


def _warning(config: Config) -> str:
    """Return the text that an operator must confirm before a quorum recovery."""
    others = ", ".join(voter.name for voter in config.voters if voter.id != config.member_id)
    known = f" (initial members: {others})" if others else ""
    return (
        f"{config.name} becomes the only voter of the cluster {config.cluster!r}.\n"
        "Acknowledged writes that this member has not received are lost permanently; all that it received\n"
        "are committed, acknowledged or not. All other members are removed, and must rejoin under a\n"
        f"new id{known}. Make sure that none of them runs behind a network partition.\n"
        "`raftos start --rejoin` brings one back with its file contents, volumes and homes.\n"
    )


def truncate_journal(config: Config, answer: str | None, ask: Callable[[], str] = sys.stdin.readline) -> Tail:
    """Discard the damaged end of a stopped member's journal, after confirmation. Raises RaftosError."""
    with _stopped_member(config) as directory:
        with closing(Machine(directory.path / "state", cluster_id=config.cluster_id)) as machine:
            applied_index = machine.applied_index
        try:
            with closing(FileStorage(directory.path / "journal")) as storage:
                tail = damaged_tail(
                    storage, JournalIdentity(config.cluster_id, config.member_id), applied_index
                )
                warning = (
                    f"{config.name} discards the last {tail.size_bytes} bytes of its journal ({tail.file}), "
                    f"which follow entry {tail.last_index}.\n"
                    "If a power cut interrupted their write, nothing acknowledged is lost.\n"
                    "If the disk damaged them later, acknowledged writes and votes can be lost, and members\n"
                    "can then disagree. raftos cannot tell which happened. Continue only if the members\n"
                    "with intact journals are no majority.\n"
                )
                _confirm(config, answer, ask, warning)
                discard(storage, tail)
        except OSError as error:
            raise StartupError(f"cannot truncate the journal in {directory.path}: {error}") from error
    return tail


def _stopped_member(config: Config) -> DataDirectory:
    """Lock the data directory of a stopped member. Raises InvalidInput, StartupError."""
    from raftos.node.directory import DataDirectory

    if not (Path(config.data_dir) / "identity.json").exists():
        raise InvalidInput(f"{config.data_dir} holds no member's data, so there is nothing to recover")
    return DataDirectory(config)


def _confirm(config: Config, answer: str | None, ask: Callable[[], str], warning: str) -> None:
    """Raise InvalidInput unless the operator gives the cluster's name, prompting if `answer` is None."""
    if answer is None:
        sys.stderr.write(f"{warning}Type the cluster's name, {config.cluster}, to continue: ")
        sys.stderr.flush()
        answer = ask().strip()
    if answer != config.cluster:
        raise InvalidInput(
            f"{answer!r} is not the name of this cluster, {config.cluster!r}; nothing was changed"
        )
