"""Rejects a target in the cluster that is backed up, because such a backup is lost together with it."""

from __future__ import annotations

import asyncio
import os

from raftos.backup.leases import LOCK
from raftos.backup.repository import open_target
from raftos.client.core import Core
from raftos.errors import InvalidInput, NotFound
from raftos.state.domains.files import Stat, Status


async def reject_own_bucket(core: Core, url: str, *, stale: bool) -> None:
    """Raise InvalidInput if an object that is written to `url` appears among the cluster's files.

    The endpoint proves nothing, since it may be a load balancer. Raises RaftosError if the target fails.
    """
    if not url.startswith("s3://"):
        return
    target = open_target(url)
    folder = "/" + url.removeprefix("s3://").strip("/")
    bucket = folder.split("/")[1]
    if not await _exists(core, f"/{bucket}", stale=stale):
        return
    label = os.urandom(16).hex()
    await asyncio.to_thread(target.mark, LOCK, label)
    try:
        is_own = await _exists(core, f"{folder}/{LOCK}/{label}", stale=stale)
    finally:
        await asyncio.to_thread(target.unmark, LOCK, label)
    if is_own:
        raise InvalidInput(
            f"{url} is stored in the cluster that it would back up; set AWS_ENDPOINT_URL_S3 to another store"
        )


async def _exists(core: Core, path: str, *, stale: bool) -> bool:
    try:
        await core.query(Stat(path), Status, stale=stale)
    except NotFound:
        return False
    return True
