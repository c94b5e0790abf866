"""The settings of a service, and their limits.

Names, hosts and paths end up in DNS and in proxy configurations, so they match narrow patterns.
"""

from __future__ import annotations

import ipaddress
import re
from functools import lru_cache
from typing import Annotated, Literal

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import FIRST_LEVEL, WILDCARD_ROUTES_SINCE
from raftos.state.command import described
from raftos.state.domains.tasks import MAX_TEXT_BYTES, MAX_TIME_MS
from raftos.state.domains.tasks.instance import HealthCheck as HealthCheck
from raftos.state.domains.tasks.instance import TlsOptions as TlsOptions
from raftos.state.limits import check_count, check_name, check_number, check_text, shown

SERVICES = "services.count"
DNS_ZONE = "raftos"
MAX_SERVICES = 1_000
MAX_REPLICAS = 500
MAX_EXTERNAL = 100
MAX_ROUTES = 20
KEPT_VERSIONS = 10
KEPT_ENDED = 20
"""How many ended instances a service lists, for their output."""
MAX_BEFORE_BYTES = 4_096
DEFAULT_CPU = 100
"""The default CPU request of an instance, in thousandths of a core."""

_LABEL = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
DNS_LABEL = re.compile(_LABEL)
ROUTE_HOST = re.compile(rf"(?=.{{1,253}}\Z)(\*\.)?{_LABEL}(\.{_LABEL})*")
ROUTE_PATH = re.compile(r"(?=.{1,256}\Z)(/|(/(?!\.\.?(/|\Z))[A-Za-z0-9._~-]+)+)")
_CHECK_PATH = re.compile("/[!-~]{0,1023}")
_HOST_HEADER = re.compile(r"([A-Za-z0-9._-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\])(:[0-9]{1,5})?")
_NOT_A_HOST = tuple(
    map(
        ipaddress.ip_network,
        ("0.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/128", "::ffff:0:0/96", "fe80::/10", "ff00::/8"),
    )
)

Mode = Literal["replicas", "every_node", "singleton", "external"]


class Route(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The gateway sends requests for this host and path prefix to the service's first port.

    In the host `*.example.com`, the star stands for exactly one label.
    """

    host: str
    path: str = "/"

    @classmethod
    def parse(cls, text: str) -> Route:
        """Parse `HOST` or `HOST/PATH`. Raises InvalidInput."""
        host, _, path = text.partition("/")
        route = cls(host.lower(), "/" + path.removesuffix("/"))
        route.validate()
        return route

    def validate(self) -> None:
        if not (ROUTE_HOST.fullmatch(self.host) and ROUTE_PATH.fullmatch(self.path)):
            raise InvalidInput(
                f"{shown(str(self))} is not a valid route; write HOST/PATH like app.example.com/api, without "
                "a scheme or port, and with only letters, digits and ._~- between the slashes"
            )

    @property
    def is_wildcard(self) -> bool:
        return self.host.startswith("*.")

    def value_level(self) -> int:
        return WILDCARD_ROUTES_SINCE if self.is_wildcard else FIRST_LEVEL

    def __str__(self) -> str:
        return self.host + self.path


class Autoscale(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Keeps the instances' mean CPU use near a share of the CPU that each reserves."""

    min: int
    max: int
    cpu_percent: int = 60
    down_after_ms: Annotated[int, described("How long the load must stay low to scale down.")] = 300_000


class ServiceSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The settings that change without a new version, and without restarting instances."""

    mode: Mode = "replicas"
    replicas: Annotated[int, described("Ignored while an existing service is autoscaled.")] = 1
    autoscale: Autoscale | None = None
    spread: Annotated[str, described("The node label over whose values instances are spread.")] = "node"
    routes: tuple[Route, ...] = ()
    rate_limit: Annotated[int, described("Gateway requests per second and client address; 0: no limit.")] = 0
    replace_after_ms: Annotated[int, described("How long a node may be silent before replacement.")] = 30_000
    drain_ms: Annotated[int, described("The time between leaving discovery and the stop signal.")] = 5_000
    max_unavailable: Annotated[int, described("Instances that an update without room may stop first.")] = 0
    min_healthy_ms: Annotated[int, described("How long a new instance is healthy before it counts.")] = 3_000
    healthy_deadline_ms: Annotated[int, described("How long an instance may take to become healthy.")] = (
        60_000
    )

    @property
    def has_one_instance(self) -> bool:
        return self.mode != "every_node" and self.replicas <= 1 and self.autoscale is None

    def validate(self) -> None:
        check_number("replicas", self.replicas, 0, MAX_REPLICAS)
        if self.mode != "replicas" and (self.replicas != 1 or self.autoscale is not None):
            raise InvalidInput(f"a service of the mode {self.mode} has no replica count to set or autoscale")
        if (scale := self.autoscale) is not None:
            check_number("max", scale.max, 1, MAX_REPLICAS)
            if scale.min > scale.max:
                raise InvalidInput(f"min ({scale.min}) is above max ({scale.max})")
            check_number("min", scale.min, 1, MAX_REPLICAS)
            check_number("the CPU target", scale.cpu_percent, 1, 10_000)
            check_number("down_after_ms", scale.down_after_ms, 0, 86_400_000)
        check_name("spread label", self.spread, MAX_TEXT_BYTES)
        check_routes(self.routes)
        check_number("rate_limit", self.rate_limit, 0, 1_000_000)
        check_number("max_unavailable", self.max_unavailable, 0, MAX_REPLICAS)
        for name in ("replace_after_ms", "drain_ms", "min_healthy_ms"):
            check_number(name, getattr(self, name), 0, MAX_TIME_MS)
        check_number("healthy_deadline_ms", self.healthy_deadline_ms, 1_000, MAX_TIME_MS)


def host_for_checks(routes: tuple[Route, ...]) -> str:
    """The `Host` header of HTTP health checks: that of the first route, if there is one."""
    return routes[0].host.replace("*", "raftos-check") if routes else ""


def dns_name(service: str) -> str:
    """The name of a service in DNS and in its certificates."""
    return f"{service}.service.{DNS_ZONE}"


@lru_cache(maxsize=1_024)
def is_ip_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return "%" not in text  # A scope id could be any text.


def check_routes(routes: tuple[Route, ...]) -> None:
    check_count("routes", len(routes), 0, MAX_ROUTES)
    for route in routes:
        route.validate()
    if len(set(routes)) < len(routes):
        raise InvalidInput("a route is given twice")


def check_label(what: str, text: str) -> None:
    """Raise InvalidInput unless `text` is a DNS label. `what` names it in the message."""
    if not DNS_LABEL.fullmatch(text):
        raise InvalidInput(
            f"{shown(text)} is not a valid {what}; use up to 63 lower-case letters, digits and inner hyphens"
        )


def check_health_check(check: HealthCheck) -> None:
    if not _CHECK_PATH.fullmatch(check.path):
        raise InvalidInput(f"the check path {shown(check.path)} must start with / and be URL-encoded")
    check_text("check command", check.command, 4_096, layout=True)
    if (check.kind == "command") != bool(check.command.strip()):
        raise InvalidInput("a check needs a command if, and only if, its kind is `command`")
    check_number("the check's interval_ms", check.interval_ms, 100, 3_600_000)
    check_number("the check's timeout_ms", check.timeout_ms, 10, 600_000)


def check_host_header(host: str, check: HealthCheck | None) -> None:
    if host and not _HOST_HEADER.fullmatch(host):
        raise InvalidInput(
            f"{shown(host)} is not a valid check host; write HOST or HOST:PORT, with no scheme"
        )
    if host and (check is None or check.kind != "http"):
        raise InvalidInput("--check-host needs an HTTP check; add --check http:/PATH")


def check_external_address(text: str) -> None:
    if not is_ip_address(text):
        raise InvalidInput(f"{shown(text)} is not an IP address")
    if any(ipaddress.ip_address(text) in network for network in _NOT_A_HOST):
        raise InvalidInput(
            f"{text} is link-local, multicast, IPv4-mapped or unspecified; use a host's address"
        )
