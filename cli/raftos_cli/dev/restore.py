"""Creation of a local cluster from a snapshot or a backup."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from raftos.backup.results import Backup
from raftos.client.plaintext import reject_plaintext_restore
from raftos.dev import startup
from raftos.dev.cluster import DevCluster, is_unused
from raftos.dev.place import Place
from raftos.encryption.key_source import SET_KEY, configured_source
from raftos.errors import InvalidInput, NotFound
from raftos_cli.common.base import Invocation
from raftos_cli.common.current_context import announcing_context
from raftos_cli.common.offline import run_offline
from raftos_cli.common.phases import phases
from raftos_cli.dev import commands as dev
from raftos_cli.dev.location import locked_cluster, place_of


def restore_cluster(
    run: Invocation, file: Path, size: int, data_dir: Path | None, *, detach: bool, plaintext: bool
) -> None:
    """Create a paused dev cluster from a snapshot, and start it as `dev start` does.

    Raises RaftosError. A partially restored cluster is never started.
    """
    place = place_of(run)
    directory = place.directory(data_dir)
    began = time.monotonic()
    dev.interrupt_on_hangup()
    with place.exclusively(run.output.say):
        cluster = _restore_members(run, _create(place, directory, size), file, plaintext=plaintext)
        place.register(cluster)
        with announcing_context(run), dev.start_timeout(run) as timeout:
            late = startup.bring_up(cluster, None, *timeout)
    dev.show_and_monitor(run, cluster, late, time.monotonic() - began, detach=detach)


def require_key(backup: Backup) -> None:
    """Raise InvalidInput if the backup is of an encrypted cluster, and new local members would get no key."""
    if configured_source() is None:
        reject_plaintext_restore(backup, "the new members", SET_KEY)


def restore_backup(
    run: Invocation,
    backup_id: str,
    state_file: Path,
    send_contents: Callable[[Invocation], object],
    size: int,
    data_dir: Path | None,
    *,
    detach: bool,
    plaintext: bool,
) -> None:
    """Restore the state, start the cluster and send it the file contents; resumes an interrupted restore."""
    place = place_of(run)
    directory = place.directory(data_dir)
    began = time.monotonic()
    dev.interrupt_on_hangup()
    with place.exclusively(run.output.say):
        if cluster := _unfinished(place, directory, backup_id):
            cluster.stop(cluster.machines)
            place.check_available(directory)
        else:
            cluster = _create(place, directory, size)
            cluster.record.pending_backup = backup_id
            _restore_members(run, cluster, state_file, plaintext=plaintext)
        place.register(cluster)
        with announcing_context(run), dev.start_timeout(run) as timeout:
            late = startup.bring_up(cluster, None, *timeout)
    local = Invocation(run)
    local.given["context"] = place.name
    send_contents(local)
    with locked_cluster(local) as current:
        current.record.pending_backup = ""
        current.save()
    dev.show_and_monitor(run, cluster, late, time.monotonic() - began, detach=detach)


def _unfinished(place: Place, directory: Path, backup_id: str) -> DevCluster | None:
    """Return the cluster whose restore of this backup is missing only file contents, or None."""
    with suppress(NotFound):
        found = DevCluster.open(directory, half_made=True)
        record = found.record
        if (record.cluster, record.pending_backup, record.restoring) == (place.name, backup_id, False):
            return found
    return None


def _create(place: Place, directory: Path, size: int) -> DevCluster:
    """Create an empty dev cluster that is marked as being restored."""
    place.check_available(directory)
    _clear(place, directory)
    return DevCluster.create(directory, size, name=place.name, restoring=True)


def _clear(place: Place, directory: Path) -> None:
    """Delete the remains of an interrupted restore. Raises InvalidInput if the directory has other data."""
    if not directory.exists() or is_unused(directory):
        return
    try:
        found = DevCluster.open(directory, half_made=True)
    except NotFound:
        found = None
    if found is None or not found.record.restoring:
        others = "choose another with --data-dir"
        if _is_current(place, directory):
            others = (
                "--context NAME creates a second cluster, `raftos dev stop --purge` deletes the existing one"
            )
        raise InvalidInput(f"{directory} is not empty, and a snapshot needs an empty directory; {others}")
    found.purge()


def _is_current(place: Place, directory: Path) -> bool:
    """Return whether the existing dev cluster of this name uses `directory`."""
    try:
        return place.current(half_made=True).directory == directory
    except NotFound:
        return False


def _restore_members(run: Invocation, cluster: DevCluster, file: Path, *, plaintext: bool) -> DevCluster:
    """Restore the snapshot into every member's data directory, then mark the cluster as startable."""
    options = ["--plaintext"] if plaintext else []
    try:
        cluster.assign_ports(None)
        for member in cluster.members:
            with phases(run, f"restoring the state of {member.name}"):
                run_offline(
                    "snapshot",
                    "restore",
                    file.absolute(),
                    "--config",
                    cluster.home(member).config_file,
                    "--paused",  # A copy must not run the original's work.
                    *options,
                )
    except BaseException:  # Clean up after any failure, including Ctrl-C.
        cluster.purge()
        raise
    cluster.record.restoring = False
    cluster.save()
    return cluster
