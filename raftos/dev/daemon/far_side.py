"""Decides whether a connection crosses a partition.

All nodes share one address. So a dialled node is identified by its port, and a caller by the process that
owns its socket: a node's daemon, or any process below its supervisor, such as a task or the lease renewer.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from raftos.agent.supervisor import procfs
from raftos.dev import partitions
from raftos.errors import RaftosError

_CLOSED = "0"
"""The inode of a socket that no process holds any longer."""


class FarSide:
    """A snapshot of the nodes that the node in `folder` cannot reach."""

    def __init__(self, folder: Path) -> None:
        self.ports: set[int] = set()
        self._pids: list[int] = []
        self._tables: dict[str, str] = {}
        # Without a free descriptor, for example, the daemon must behave as it does in production.
        with suppress(OSError, RaftosError):
            if saved := partitions.load(folder.parent):
                self._find_nodes(folder, saved)

    def _find_nodes(self, folder: Path, saved: list[partitions.Partition]) -> None:
        from raftos.agent.teardown import guard_pid  # These imports would slow every start.
        from raftos.dev.cluster import DevCluster

        cluster = DevCluster.open(folder.parent)
        for node in cluster.machines:
            if partitions.are_separated(saved, folder.name, node.name):
                self.ports.update(filter(None, (node.api_port, node.peer_port, node.etcd_port)))
                if daemon := cluster.process(node):
                    self._pids.append(daemon.pid)
                if guard := guard_pid(cluster.home(node).data):
                    self._pids.append(guard)

    def is_caller(self, caller_port: int, own_port: int) -> bool:
        """Whether an accepted connection comes from the far side, or from a caller that has already left."""
        if not self._pids:
            return False
        inode = self._inode(caller_port, own_port)
        if inode is None:  # A table that changes while it is read can omit a row.
            self._tables.clear()
            inode = self._inode(caller_port, own_port)
        return inode == _CLOSED or f"socket:[{inode}]" in self._descriptors

    def _inode(self, local_port: int, remote_port: int) -> str | None:
        """Look up a socket in the kernel's tables; see proc_net(5)."""
        row = re.compile(rf":{local_port:04X} \w+:{remote_port:04X}(?: +\S+){{6}} +(\d+)")
        for name in ("tcp", "tcp6"):
            if name not in self._tables:
                self._tables[name] = procfs.read(f"/proc/net/{name}")
            if found := row.search(self._tables[name]):
                return found[1]
        return None

    @cached_property
    def _descriptors(self) -> set[str]:
        targets = set()
        for pid in procfs.with_descendants(self._pids):
            with suppress(OSError), os.scandir(f"/proc/{pid}/fd") as entries:
                for entry in entries:
                    with suppress(OSError):
                        targets.add(os.readlink(entry))  # noqa: PTH115 - a Path for each is much slower
        return targets
