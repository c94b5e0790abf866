"""Makes a member's ports follow the cluster's record of rotations."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING

from raftos.common.background import Jobs
from raftos.common.durable import sync_folder
from raftos.consensus.driver import Driver
from raftos.errors import RaftosError, StartupError
from raftos.member.member import Member
from raftos.member.rotation.tracker import RotationTracker

if TYPE_CHECKING:
    from raftos.node.member_tls import MemberTls

MARKER = "rotation.mark"
"""An empty file in the data directory, which says that a state without a record may only be behind."""


def follow_record(member: Member, driver: Driver, member_tls: MemberTls | None, jobs: Jobs) -> None:
    """Apply the record now, before the driver starts, and whenever it changes. Raises StartupError."""
    tracker = member.rotation
    retired = StartupError(
        f"the cluster has retired the secret in {member.config.secret_file}; put its latest secret there"
    )
    if not tracker.secrets:
        raise retired
    first_secret = tracker.secrets[0]
    marker = Path(member.config.data_dir, MARKER)
    if marker.exists() and not tracker.record.has_started:
        tracker.awaits_record = True
    record_changed = asyncio.Event()
    if member_tls:
        jobs.start("rotation marker", lambda: _update_marker(marker, tracker), wake=record_changed)

    def apply() -> None:
        if first_secret not in tracker.secrets:  # This process's own credentials come from it.
            driver.fail(retired)
            return
        if member_tls is None:
            driver.replace_secrets(tracker.secrets, None)
            return
        record_changed.set()
        member_tls.follow(tracker.secrets, None if tracker.is_unrecorded() else tracker.record)
        member.credentials.authorities_pem = member_tls.certificates.authorities_pem
        driver.replace_secrets(tracker.secrets, member_tls.certificates.links)

    apply()
    tracker.on_change(apply)


def _update_marker(marker: Path, tracker: RotationTracker) -> None:
    """Prepare for a start from an older state: after a rebuild, or an interrupted first catch-up."""
    is_needed = tracker.record.has_started or len(tracker.secrets) > 1
    try:
        if tracker.is_unrecorded():
            marker.unlink(missing_ok=True)
        elif is_needed and not marker.exists():
            marker.touch(0o600)
            sync_folder(marker.parent)
    except OSError as error:
        raise RaftosError(f"cannot update {marker}: {error.strerror}") from error
