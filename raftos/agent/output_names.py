"""Names the output directories of attempts by cluster, because a restored cluster can reuse task ids.

The first cluster that an agent learns of uses the plain name, `812-1`, which released versions also used. Any
other cluster's names have a prefix, `3f2a9c0b71d4e856_812-1`. All share one directory and its size limit.
"""

from __future__ import annotations

import asyncio
from hashlib import sha256
from pathlib import Path

import msgspec
import structlog

from raftos.common.durable import write_json

RETRY_S = 30.0

_log = structlog.get_logger(__name__)


class _Clusters(msgspec.Struct, frozen=True):
    first: str = ""
    current: str = ""


class OutputNames:
    """The cluster ids are stored in `file`, so that the names are right before the first heartbeat."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._unsaved = asyncio.Event()
        try:
            self._clusters = msgspec.json.decode(file.read_bytes(), type=_Clusters)
        except FileNotFoundError:
            self._clusters = _Clusters()
        except (OSError, msgspec.MsgspecError) as error:
            _log.warning("earlier task output may be unavailable", file=str(file), reason=str(error))
            self._clusters = _Clusters(first="unknown")

    @property
    def cluster_id(self) -> str:
        """The current cluster; empty if it is unknown."""
        return self._clusters.current

    def switch_to(self, cluster_id: str) -> None:
        """Use this cluster's names. An empty id changes nothing."""
        if cluster_id not in {"", self._clusters.current}:
            self._clusters = _Clusters(self._clusters.first or cluster_id, cluster_id)
            self._unsaved.set()

    async def keep_saving(self) -> None:
        """Write the cluster ids to the file whenever they change, until cancelled."""
        while await self._unsaved.wait():
            clusters = self._clusters
            try:
                await asyncio.to_thread(write_json, self._file, clusters)
            except OSError as error:
                _log.warning("cannot store the cluster id; retrying", file=str(self._file), reason=str(error))
                await asyncio.sleep(RETRY_S)
            else:
                if clusters == self._clusters:
                    self._unsaved.clear()

    def of(self, run: str) -> str:
        """Return the directory name of an attempt of the current cluster."""
        first = self._clusters.first
        current = self._clusters.current
        return run if current == first else f"{sha256(current.encode()).hexdigest()[:16]}_{run}"


def run_in(name: str) -> str:
    """Return the attempt that a directory name belongs to, in any cluster."""
    return name.rpartition("_")[2]
