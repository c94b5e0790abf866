"""Renders HAProxy's configuration. No I/O.

Every value from the cluster is validated again here, and file names are constants, so it has no free text.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raftos.client.services.identity import TlsIdentity
from raftos.state.domains.services import CatalogEntry, check_label, dns_name, is_ip_address

CONFIG_FILE, STATS_SOCKET = "haproxy.cfg", "stats.sock"
NOBODY = 65_534

# After a reload, an idle connection sends one more request by the old configuration. The keep-alive timeout
# is below the default `--drain`, so that the instances in it still run.
_HEAD = """\
global
  stats socket unix@{socket} mode 600 level user expose-fd listeners
  noreuseport
  hard-stop-after 1h
  {account}
defaults
  mode http
  balance roundrobin
  timeout connect 2s
  timeout http-request 10s
  timeout http-keep-alive 4s
  timeout client {timeout_ms}
  timeout server {timeout_ms}
  timeout tunnel 1h
  option idle-close-on-response
  option allbackups
  option redispatch 1
  retries 3
  retry-on conn-failure empty-response
backend no_route
  http-request return status 404 content-type text/plain string "no route\\n"
frontend gateway
  bind {bind}
  http-request set-var(txn.host) req.hdr(host),field(1,:),lower
  http-request del-header Forwarded
  http-request set-header X-Forwarded-Host %[req.hdr(host)]
  http-request set-header X-Forwarded-For %[src]
  http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
  default_backend no_route"""
_BREAKER = "check inter 1s rise 5 observe layer7 error-limit 3 on-error mark-down"


class Frontend(NamedTuple):
    address: str
    port: int
    timeout_ms: int = 60_000
    certificate: str = ""
    """A certificate chain and its key as PEM, for HTTPS."""
    drops_root: bool = False


def render(
    frontend: Frontend, services: Sequence[CatalogEntry], identity: TlsIdentity | None
) -> dict[str, str]:
    """The files by name. Without an identity, instances with TLS are left out. Raises InvalidInput."""
    files, bind = {}, f"{frontend.address}:{frontend.port:d}"
    if frontend.certificate:
        files["server.pem"] = frontend.certificate
        bind += " ssl crt server.pem alpn h2,http/1.1"
    if identity is not None:
        files |= {"client.pem": identity.certificate + identity.key, "ca.pem": identity.roots}
    account = f"uid {NOBODY}\n  gid {NOBODY}" if frontend.drops_root else ""
    lines = [_HEAD.format(socket=STATS_SOCKET, account=account, timeout_ms=frontend.timeout_ms, bind=bind)]
    routes = [(route, service.name) for service in services for route in service.routes]
    for route, name in sorted(routes, key=lambda each: -len(each[0].path)):
        route.validate()
        rule = f"  use_backend service_{name} if {{ var(txn.host) -m str {route.host} }}"
        lines.append(rule if route.path == "/" else f"{rule} {{ path,concat(/) -m beg {route.path}/ }}")
    for service in services:
        lines += _backend(service, has_identity=identity is not None)
    return {**files, CONFIG_FILE: "\n".join(lines) + "\n"}


def _backend(service: CatalogEntry, *, has_identity: bool) -> Iterator[str]:
    check_label("service name", service.name)
    yield f"backend service_{service.name}"
    yield "  http-request disable-l7-retry unless METH_GET"
    if service.rate_limit:
        # Only admitted requests count, so a client above the limit is slowed down and not locked out.
        yield "  stick-table type ipv6 size 100k expire 10s store gpc0,gpc0_rate(1s)"
        yield "  http-request track-sc0 src"
        yield f"  http-request deny deny_status 429 if {{ sc_gpc0_rate(0) ge {service.rate_limit:d} }}"
        yield "  http-request sc-inc-gpc0(0)"
    host = dns_name(service.name)
    for number, each in enumerate(service.instances):
        if not is_ip_address(each.address) or (each.tls and not has_identity):
            continue
        server = f"{each.address}:{each.port:d}"
        if each.tls:
            server += f" ssl verify required ca-file ca.pem crt client.pem sni str({host}) verifyhost {host}"
        yield f"  server instance{number} {server} {_BREAKER}"
        # Used while all breakers are open. Otherwise one failing URL could take the whole service down.
        yield f"  server fallback{number} {server} backup"
