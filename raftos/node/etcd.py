"""The optional listener for etcd clients.

Its port is bound before the rest of the member starts, and it has the API's certificate. Every 20 seconds
the member announces the endpoint to its peers, and the leader compacts history older than
`etcd_keep_history_s`. The age of revisions is tracked only in memory, so a new leader may retain history up
to twice as long.
"""

from __future__ import annotations

import socket
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

from raftos.api.server import Server, listen
from raftos.common.background import Jobs
from raftos.config import Config
from raftos.consensus.base import Role
from raftos.member.auth.access import AccessService
from raftos.member.member import Member
from raftos.security.keys import pin_of
from raftos.security.throttle import AuthThrottle
from raftos.state.domains import etcd

if TYPE_CHECKING:
    from raftos.gateways.etcd.service import EtcdService
    from raftos.node.member_tls import MemberTls

MAINTENANCE_S = 20.0


def listener_of(config: Config) -> socket.socket | None:
    """Bind the etcd port; None if none is configured. Raises StartupError if it is in use."""
    return listen(config.etcd_listen) if config.etcd_listen else None


@asynccontextmanager
async def served(
    member: Member,
    listener: socket.socket | None,
    refusals: AuthThrottle,
    member_tls: MemberTls | None,
) -> AsyncIterator[None]:
    """Serve etcd's protocol during the block; do nothing without a listener."""
    if listener is None:
        yield
        return
    # Imported here, because ngh2 and protobuf take several MiB.
    from raftos.gateways.etcd.gateway import Gateway
    from raftos.gateways.etcd.grpc.gateway import GrpcGateway
    from raftos.gateways.etcd.grpc.listener import DualConnection

    config = member.config
    pin = pin_of(member.credentials.authorities_pem)
    context = member_tls.etcd_context if member_tls else None
    gateway = Gateway(
        member, AccessService(member, pin), refusals, config.effective_etcd_endpoint, is_open=config.etcd_open
    )
    grpc = GrpcGateway(gateway.service, gateway.locks)
    server = Server(gateway, listener, context, partial(DualConnection, gateway.answer, grpc))
    server.start()
    jobs = _maintain(member, gateway.service)
    try:
        yield
    finally:
        jobs.cancel()
        await server.close()
        await gateway.locks.close()


def _maintain(member: Member, service: EtcdService) -> Jobs:
    """Start the jobs that announce the etcd endpoint and compact the history."""
    jobs = Jobs()
    jobs.every(MAINTENANCE_S, "etcd endpoint", service.endpoints.announce, first_s=0)
    jobs.every(MAINTENANCE_S, "etcd compaction", partial(_compact, member, deque()), first_s=0)
    return jobs


async def _compact(member: Member, past: deque[tuple[float, int]]) -> None:
    """On the leader, compact the etcd history that is older than `etcd_keep_history_s`.

    `past` holds samples of (time, revision), the oldest first.
    """
    if member.consensus.status().role != Role.LEADER or not member.config.etcd_keep_history_s:
        past.clear()
        return
    now_s = time.monotonic()
    revision = member.machine.tallies[etcd.REVISION] + 1
    past.append((now_s, revision))
    old = 0
    while past and past[0][0] <= now_s - member.config.etcd_keep_history_s:
        _, old = past.popleft()
    if old > max(1, member.machine.tallies[etcd.COMPACTED]):
        await member.submit_own(etcd.Compact(old), now_s + member.config.request_timeout_ms / 1000)
