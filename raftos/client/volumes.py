"""The volumes of services: `client.volumes`. A service creates one by naming it in `volumes`."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Sequence
from contextlib import suppress

from msgspec import UNSET, UnsetType

from raftos.client.arguments import Duration, normalized, optional_seconds
from raftos.client.blocking import Blocking, blocking
from raftos.client.core import Core
from raftos.client.outages import Wait
from raftos.common.textinput import warn
from raftos.errors import Conflict, NotFound, RaftosError, Unavailable
from raftos.state.domains.transfers import ListTransfers, StartTransfer, Transfer, Transfers
from raftos.state.domains.volumes import ChownVolume, ListVolumes, RemoveVolume, Volume, Volumes

POLL_S = 0.25
MAX_FAILED_POLLS = 12


async def warn_of_namesakes(core: Core, revision: int) -> None:
    """Warn if the change at `revision` created a volume whose name a visible one of another owner has."""
    with suppress(RaftosError):  # The change itself has succeeded.
        volumes = [each for each in await AsyncVolumes(core).list() if each.state != "removing"]
        for new in (each for each in volumes if each.directory.startswith(f"{each.short_name}-{revision}-")):
            if old := next(
                (each for each in volumes if each.short_name == new.short_name and each != new), None
            ):
                theirs, own = (each.name if "." in each.name else f"{each.name}.0" for each in (old, new))
                warn(
                    f"{new.service} gets the new, empty volume {own}, because {theirs} belongs to another "
                    f"owner, {old.owner!r}. To use that one, remove the service and {own}, have an admin run "
                    f"`raftos volume chown {theirs} {shlex.quote(new.principal)}`, and run the service again"
                )


def _team_field(team: str | None) -> str | UnsetType:
    return UNSET if team is None else team


@normalized
class AsyncVolumes:
    """`client.volumes`: directories on one node that outlast a service's instances."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def list(self, *, stale: bool = False) -> Sequence[Volume]:
        """List volumes by name."""
        return (await self._core.query(ListVolumes(), Volumes, stale=stale)).items

    async def remove(self, name: str) -> Volume:
        """Delete a volume. It is listed as `removing` until its node has deleted the data.

        Raises NotFound, Denied, and Conflict while a service uses it.
        """
        return await self._core.command(RemoveVolume(name), Volume)

    async def chown(self, name: str, principal: str) -> Volume:
        """Give a volume to a user, a team, `token:ID` or `cluster`; for admins. Raises NotFound, Conflict."""
        return await self._core.command(ChownVolume(name, principal), Volume)

    async def export(self, name: str, path: str, *, stop: bool = False, team: str | None = None) -> Transfer:
        """Start writing a volume to a tar file in the file store. `stop` stops its service meanwhile.

        `team` selects that team's volume, if the caller has several of this name.
        """
        command = StartTransfer("export", name, path, stop=stop, team=_team_field(team))
        return await self._core.command(command, Transfer)

    async def export_home(self, node: str, path: str, *, team: str | None = None) -> Transfer:
        """Start writing the caller's or a team's home on a node to a tar file in the file store."""
        command = StartTransfer("export", "", path, node, team=_team_field(team))
        return await self._core.command(command, Transfer)

    async def import_(
        self,
        name: str,
        path: str,
        *,
        node: str = "",
        replace: bool = False,
        force: bool = False,
        team: str | None = None,
    ) -> Transfer:
        """Start creating a volume from a tar file in the file store, or replacing one's data.

        A replacement fails if the node cannot provide the volume's path, unless `force` accepts another.
        With `team`, the volume is that team's.
        """
        command = StartTransfer(
            "import", name, path, node, replace=replace, force=force or UNSET, team=_team_field(team)
        )
        return await self._core.command(command, Transfer)

    async def move(self, name: str, node: str, *, force: bool = False) -> Transfer:
        """Start moving a volume to another node, with its service and that service's other volumes.

        The move fails if the node cannot provide a volume's path, unless `force` accepts another.
        """
        return await self._core.command(StartTransfer("move", name, "", node, force=force or UNSET), Transfer)

    async def transfers(self) -> Sequence[Transfer]:
        """List the unfinished and recent exports, imports and moves, oldest first."""
        return (await self._core.query(ListTransfers(), Transfers)).items

    async def wait(self, transfer: Transfer, *, timeout_s: Duration | None = None) -> Transfer:
        """Wait for a transfer's end, and log its warnings. Raises Conflict if it failed, TimeoutError."""
        failures = 0
        warned = ""
        wait = Wait()
        async with asyncio.timeout(optional_seconds("timeout_s", timeout_s)):
            while transfer.steps:
                await asyncio.sleep(POLL_S)
                try:
                    with wait.active():
                        found = (await self._core.query(ListTransfers(transfer.id), Transfers)).items
                except Unavailable:
                    if (failures := failures + 1) < MAX_FAILED_POLLS:
                        continue
                    raise
                if not found:
                    raise NotFound(f"the {transfer.kind} {transfer.id} is no longer on record")
                transfer = found[0]
                failures = 0
                if transfer.warning != warned:
                    warn(transfer.warning.removeprefix(warned).removeprefix("; "))
                    warned = transfer.warning
        if transfer.error:
            raise Conflict(f"the {transfer.kind} failed, and changed no volume: {transfer.error}")
        return transfer


class BlockingVolumes(Blocking):
    """`client.volumes`: directories on one node that outlast a service's instances."""

    list = blocking(AsyncVolumes.list)
    remove = blocking(AsyncVolumes.remove)
    chown = blocking(AsyncVolumes.chown)
    export = blocking(AsyncVolumes.export)
    export_home = blocking(AsyncVolumes.export_home)
    import_ = blocking(AsyncVolumes.import_)
    move = blocking(AsyncVolumes.move)
    transfers = blocking(AsyncVolumes.transfers)
    wait = blocking(AsyncVolumes.wait)
