"""Decides whether a connection crosses a partition.

All nodes share one address. So a dialled node is identified by its port, and a caller by the process that
owns its socket: a node's daemon, or any process below its supervisor, such as a task or the lease renewer.

This runs on the event loop for each new connection, so its cost must not grow with the host's sockets.
"""

from __future__ import annotations

import os
from contextlib import suppress
from functools import cached_property
from pathlib import Path

import msgspec

from raftos.agent.supervisor import procfs
from raftos.dev import partitions
from raftos.dev.daemon.socket_lookup import CLOSED, Address, find_inode
from raftos.dev.record import RECORD, Member, Record
from raftos.errors import RaftosError


class FarSide:
    """A snapshot of the nodes that the node in `folder` cannot reach."""

    def __init__(self, folder: Path) -> None:
        self._directory = folder.parent
        self._nodes: list[Member] = []
        # Without a free descriptor, for example, the daemon must behave as it does in production.
        with suppress(OSError, RaftosError, msgspec.MsgspecError):
            if saved := partitions.load(self._directory):
                record = msgspec.json.decode((self._directory / RECORD).read_bytes(), type=Record)
                self._nodes = [
                    node
                    for node in (*record.members, *record.agents)
                    if partitions.are_separated(saved, folder.name, node.name)
                ]

    @property
    def ports(self) -> set[int]:
        return {
            port for node in self._nodes for port in (node.api_port, node.peer_port, node.etcd_port) if port
        }

    def is_caller(self, caller: Address, own: Address) -> bool:
        """Whether an accepted connection comes from the far side, or from a caller that has already left."""
        if not self._nodes or not self._pids:
            return False
        inode = find_inode(caller, own)
        return inode == CLOSED or f"socket:[{inode}]" in self._descriptors

    @cached_property
    def _pids(self) -> list[int]:
        from raftos.agent.teardown import guard_pid  # This import would slow every start.

        pids = []
        for node in self._nodes:
            folder = self._directory / node.name
            with suppress(OSError):
                if node.pid and folder.samefile(f"/proc/{node.pid}/cwd"):  # A dead node's pid may be reused.
                    pids.append(node.pid)
            if guard := guard_pid(folder / "data"):
                pids += procfs.with_descendants([guard])
        return pids

    @cached_property
    def _descriptors(self) -> set[str]:
        targets = set()
        for pid in self._pids:
            with suppress(OSError), os.scandir(f"/proc/{pid}/fd") as entries:
                for entry in entries:
                    with suppress(OSError):
                        targets.add(os.readlink(entry))  # noqa: PTH115 - a Path for each is much slower
        return targets
