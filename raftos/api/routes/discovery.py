"""Service discovery in the formats of Prometheus and Traefik, limited to what the caller may read."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from raftos.config import with_port
from raftos.member.member import Member
from raftos.rpc import services as rpc
from raftos.rpc.base import Identity
from raftos.state.domains.services import CatalogEntry, ReadCatalog, Route

MAX_PATH_LENGTH = 256


class DiscoveryViews:
    def __init__(self, member: Member) -> None:
        self._member = member
        self.served = (rpc.PROMETHEUS.by(self.prometheus), rpc.TRAEFIK.by(self.traefik))

    async def _read(self, query: ReadCatalog, who: Identity, deadline: float) -> list[CatalogEntry]:
        catalog = await self._member.query_one(who, query, deadline, "stale")
        return list(catalog.items)

    async def prometheus(
        self, view: rpc.PrometheusView, who: Identity, deadline: float
    ) -> list[rpc.TargetGroup]:
        """Return the instances of services as Prometheus target groups."""
        return [
            rpc.TargetGroup(
                [with_port(each.address, port)],
                {
                    "service_name": service.name,
                    "__meta_raftos_instance": each.id,
                    "__meta_raftos_node": each.node or "",
                    "__meta_raftos_zone": each.zone,
                    "__meta_raftos_region": each.region,
                    "__meta_raftos_version": str(each.version or ""),
                    "__meta_raftos_tls": str(each.tls).lower(),
                },
            )
            for service in await self._read(ReadCatalog(), who, deadline)
            if view.name in {"", service.name}
            for each in service.instances
            if (port := each.ports.get(view.port) if view.port else each.port)
        ]

    async def traefik(
        self, _view: rpc.TraefikView, who: Identity, deadline: float
    ) -> rpc.TraefikConfiguration:
        """Return the routed services as a dynamic configuration of Traefik."""
        http: defaultdict[str, dict[str, Any]] = defaultdict(dict)  # Traefik rejects empty sections.
        for service in await self._read(ReadCatalog(routed=True), who, deadline):
            name = service.name
            middlewares = {"retry": {"retry": {"attempts": 4}}}
            if limit := service.rate_limit:
                middlewares = {
                    f"{name}_limit": {"rateLimit": {"average": limit, "burst": limit}},
                    **middlewares,
                }
            http["middlewares"] |= middlewares
            http["services"][name] = {"loadBalancer": _load_balancer(service)}
            for number, route in enumerate((*service.routes, *service.wildcard_routes)):
                router: dict[str, Any] = {
                    "rule": _rule(route),
                    "service": name,
                    "middlewares": list(middlewares),
                }
                if route.is_wildcard:  # Below every exact host, whose priority is the length of its rule.
                    router["priority"] = len(route.path) - MAX_PATH_LENGTH - 1
                http["routers"][f"{name}_{number}"] = router
        return rpc.TraefikConfiguration(dict(http))


def _load_balancer(service: CatalogEntry) -> dict[str, Any]:
    """Return Traefik's load balancer for the instances of a service."""
    balancer: dict[str, Any] = {"passHostHeader": True}
    for each in service.instances:
        balancer.setdefault("servers", []).append(
            {"url": f"{'https' if each.tls else 'http'}://{each.endpoint}"}
        )
        if each.tls:
            balancer["serversTransport"] = f"{service.name}@file"
    return balancer


def _rule(route: Route) -> str:
    """Return Traefik's rule for a route's host and path.

    Traefik tries the longest rule first, which is that of the longest path.
    """
    route.validate()
    pattern = route.host.replace(".", r"\.").replace("*", "[^.]+")
    host = f"HostRegexp(`^{pattern}$`)" if route.is_wildcard else f"Host(`{route.host}`)"
    return host if route.path == "/" else f"{host} && (Path(`{route.path}`) || PathPrefix(`{route.path}/`))"
