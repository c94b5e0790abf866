"""Queries the bootstrap state of the seeds and of the hosts behind the service name."""

from __future__ import annotations

import asyncio
import socket

import msgspec

from raftos.client.contexts import Target
from raftos.client.http.pool import Pool, Request
from raftos.client.http.trust import Trust
from raftos.config import Start, split_address
from raftos.errors import Denied, RaftosError, Unauthorized, Unreachable
from raftos.node.bootstrap.decision import Answers
from raftos.rpc.cluster import SEED, Seed

QUERY_TIMEOUT_S = 1.0
"""The timeout of one seed query or DNS lookup; the next round retries."""

_decode = msgspec.json.Decoder(Seed).decode


class SeedClient:
    """Queries seeds over persistent connections. `access` has the token derived from the cluster secret."""

    def __init__(self, start: Start, access: Target) -> None:
        self._start = start
        self._access = access
        self._trust = Trust(access.authority)
        self._pools: dict[str, Pool] = {}

    async def ask_seeds(self, own: Seed | None = None) -> Answers:
        """Query the other seeds concurrently. `own`, if given, is the result for this member's address."""
        others = [host for host in self._start.seeds if host != self._start.advertise]
        found = dict(zip(others, await asyncio.gather(*map(self._ask, others)), strict=True))
        if own is not None:
            found[self._start.advertise] = own
        return {host: found[host] for host in self._start.seeds if host in found}

    async def ask_all(self, own: Seed) -> Answers:
        """Query the seeds, and every address that the service name resolves to."""
        seeds, others = await asyncio.gather(self.ask_seeds(own), self._ask_service())
        return {**others, **seeds}

    async def _ask_service(self) -> Answers:
        """Resolve the service name, and query every host behind it."""
        if not self._start.service:
            return {}
        host, port = split_address(self._start.service)
        try:
            async with asyncio.timeout(QUERY_TIMEOUT_S):
                found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except (OSError, TimeoutError) as error:
            why = getattr(error, "strerror", None) or "the lookup timed out"
            return {self._start.service: Unreachable(f"{host} cannot be resolved: {why}")}
        addresses = sorted({str(address[0]) for *_, address in found})
        hosts = [f"[{each}]:{port}" if ":" in each else f"{each}:{port}" for each in addresses]
        return dict(zip(hosts, await asyncio.gather(*map(self._ask, hosts)), strict=True))

    async def _ask(self, host: str) -> Seed | RaftosError:
        """Return a host's bootstrap state, or the error of querying it."""
        pool = self._pools.get(host)
        if pool is None:
            pool = self._pools[host] = Pool((f"https://{host}",), self._access.token, self._trust)
        try:
            response = await pool.send(pool.pick(), Request("GET", SEED.route), QUERY_TIMEOUT_S)
            return _decode(response.body)
        except Unauthorized:  # A link has verified the host, whose cluster has retired this secret.
            return Denied(f"https://{host} no longer accepts this member's secret")
        except RaftosError as error:
            return error
        except msgspec.MsgspecError:
            return Unreachable(
                f"{host} runs another version of raftos, whose response this version cannot decode"
            )

    async def close(self) -> None:
        await asyncio.gather(*(pool.close() for pool in self._pools.values()))
