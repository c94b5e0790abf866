"""The types of a dev cluster's `cluster.json`."""

from __future__ import annotations

import msgspec

from raftos.host.address import MemberAddress

RECORD = "cluster.json"
FORMAT = 1


class Member(MemberAddress):
    """A daemon's entry in `cluster.json`. `pid` and `started_s` (Unix time) are None while it is stopped."""

    pid: int | None = None
    started_s: float | None = None
    joined: bool = False
    """Whether the member joined after bootstrap, and so learns the voters from the cluster."""
    removed: bool = False
    """Whether `dev recover` removed the member, which the member's own data directory may not record."""
    begun: bool = False
    """Whether the member has ever had data. If so, it must not start with an empty directory."""

    @property
    def number(self) -> int:
        return int(self.name.removeprefix("n"))


class Record(msgspec.Struct):
    """The contents of `cluster.json`."""

    cluster: str
    """The cluster's name, which is also the name of its context."""
    cluster_id: str
    members: list[Member]
    format: int = FORMAT
    left: list[str] = []
    """The directory names of removed members."""
    restoring: bool = False
    """Whether a snapshot is still being restored into the members' data directories."""
    pending_backup: str = ""
    """The id of the backup whose file contents are still being restored."""
    agents: list[Member] = []
    """Nodes that only run tasks. They have no ports."""
    authority: str = ""
    """The cluster's CA certificate as PEM; empty without TLS."""
    etcd: bool = False
    """Whether members serve the etcd API."""
