"""The checks that keep a backup, a snapshot or a restore from undoing the members' encryption at rest."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from raftos.backup.results import Backup
from raftos.client.cluster_status import fetch_status
from raftos.client.core import Core
from raftos.client.machines import AsyncMachines
from raftos.errors import InvalidInput
from raftos.state.domains.agents import ENCRYPTED


async def encrypted_members(core: Core) -> list[str]:
    """Name the members with encryption at rest. It works without a quorum."""
    members = [node for node in (await fetch_status(core)).nodes if node.role != "agent"]
    encrypted = {node.name for node in members if node.encrypted}
    # A member that is down reports nothing, but the state has its labels.
    if silent := {node.name for node in members if node.encrypted is None}:
        machines = await AsyncMachines(core).list(stale=True)
        encrypted |= silent & {each.name for each in machines if ENCRYPTED in each.labels}
    return sorted(encrypted)


def reject_plaintext_backup(exposed: list[str], target: str | Path) -> None:
    """Raise InvalidInput if a backup would store the data of these encrypted members without a passphrase."""
    if exposed:
        raise InvalidInput(
            f"the data of {', '.join(exposed)} is encrypted, but its backup in {target} would not be; start "
            "a new target with --passphrase-file or RAFTOS_BACKUP_PASSPHRASE, or allow that with --plaintext"
        )


def reject_plaintext_restore(backup: Backup, destination: str, remedy: str) -> None:
    """Raise InvalidInput if the backup is of an encrypted cluster. `destination` is not encrypted."""
    if backup.encrypted_at_rest:
        raise InvalidInput(
            f"backup {backup.id} is of a cluster that is encrypted at rest, but {destination} would store "
            f"its data unencrypted; {remedy}, or allow that with --plaintext"
        )


async def reject_plaintext_members(core: Core, backups: Iterable[Backup]) -> None:
    """Raise InvalidInput if a backup is of an encrypted cluster, and a running member is not encrypted."""
    sources = [each for each in backups if each.encrypted_at_rest]
    if not sources:
        return
    members = [node for node in (await fetch_status(core)).nodes if node.role != "agent"]
    names = sorted(node.name for node in members if node.encrypted is False)
    if names:
        reject_plaintext_restore(sources[-1], ", ".join(names), "set a key with `raftos encryption enable`")
