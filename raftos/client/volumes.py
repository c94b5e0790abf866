"""The volumes of services: `client.volumes`. A service creates one by naming it in `volumes`."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from raftos.client.blocking import Blocking, blocking
from raftos.client.core import Core
from raftos.state.domains.volumes import ListVolumes, RemoveVolume, Volume, Volumes

_decode_volume = msgspec.msgpack.Decoder(Volume).decode
_decode_volumes = msgspec.msgpack.Decoder(Volumes).decode


class AsyncVolumes:
    """`client.volumes`: directories on one node that outlast a service's instances."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def list(self, *, stale: bool = False) -> Sequence[Volume]:
        """List volumes by name."""
        return (await self._core.query(ListVolumes(), _decode_volumes, stale=stale)).items

    async def remove(self, name: str) -> Volume:
        """Delete a volume. It is listed as `removing` until its node has deleted the data.

        Raises NotFound, Denied, and Conflict while a service uses it.
        """
        return await self._core.command(RemoveVolume(name), _decode_volume)


class BlockingVolumes(Blocking):
    """`client.volumes`: directories on one node that outlast a service's instances."""

    list = blocking(AsyncVolumes.list)
    remove = blocking(AsyncVolumes.remove)
