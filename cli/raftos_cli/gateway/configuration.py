"""Renders HAProxy's configuration. No I/O.

Every value from the cluster is validated again here, and no file name comes from it, so it has no free text.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raftos.client.services.identity import TlsIdentity
from raftos.state.domains.services import CatalogEntry, check_label, dns_name, is_ip_address

CONFIG_FILE = "haproxy.cfg"
CLIENT_FILE = "client.pem"
RELAY_SOCKET = "relay.sock"
NOBODY = 65_534
MAX_PROXIES = 5
"""How many addresses of X-Forwarded-For are read."""
RELAY_ACL = 1000
"""The id of an ACL that matches until it is cleared, which turns the relay off."""

# After a reload, a kept connection sends one more request to the old worker, however long its previous
# response took. That worker's servers cannot be changed, so it relays the request to the current worker.
_HEAD = """\
global
  default-path config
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
backend current_worker
  retry-on conn-failure
  http-reuse never
  server relay unix@{relay} send-proxy-v2
frontend gateway
  bind {bind}
  bind unix@{relay} accept-proxy mode 600 {owner}
  acl is_redirect so_name -m str redirect
  acl has_successor str(yes) -u {acl} -m str yes
  acl is_relayed var(txn.is_relayed) -m found
  http-request set-var(txn.is_relayed) bool(1) if {{ stopping }} !is_redirect has_successor
  http-request set-log-level silent if is_relayed
  http-request allow if is_relayed
  http-request set-var(txn.host) req.hdr(host),field(1,:),lower,rtrim(.)
  http-request set-var(txn.client) src
  default_backend no_route"""
# The query is left out, because it may hold a token. The limits keep a line within one atomic pipe write.
_ACCESS_LOG = """\
  log stdout len 4096 format raw daemon
  option dontlognull
  http-request set-var(txn.method) method
  http-request set-var(txn.path) path
  log-format '{"time":"%[date,utime(%FT%TZ)]","client":"%[var(txn.client)]",\
"method":"%[var(txn.method),bytes(0,20),json]","host":"%[var(txn.host),bytes(0,100),json]",\
"path":"%[var(txn.path),bytes(0,480),json]","status":%ST,"bytes":%B,"duration_ms":%Ta,\
"backend":"%b","server":"%s"}'"""
_TLS = f"ssl verify required ca-file ca.pem crt {CLIENT_FILE}"
_POOL = "pool-max-conn -1 pool-purge-delay 5s"
"""HAProxy's defaults, which 2.6 does not apply to a server that is added at run time."""
_BREAKER = "check inter 1s rise 5 observe layer7 error-limit 3 on-error mark-down"


class Frontend(NamedTuple):
    address: str
    port: int
    timeout_ms: int = 60_000
    is_https: bool = False
    drops_root: bool = False
    redirect_from: tuple[str, int] | None = None
    trusted_proxies: Sequence[str] = ()
    """Networks in CIDR notation."""
    has_access_log: bool = False


class Server(NamedTuple):
    """Its name determines its settings, so a server is only ever added or removed."""

    backend: str
    name: str
    settings: str

    @property
    def path(self) -> str:
        return f"{self.backend}/{self.name}"


class Configuration(NamedTuple):
    """`servers` and the values of `certificates` can change without a reload."""

    sections: dict[str, str]
    """Text without servers, by the name of the backend that it ends with."""
    support_files: dict[str, str]
    certificates: dict[str, str]
    servers: Sequence[Server]

    def needs_reload(self, loaded: Configuration) -> bool:
        return (self.sections, self.support_files) != (loaded.sections, loaded.support_files)

    def files(self) -> dict[str, str]:
        """Return the contents of all of HAProxy's files, by name."""
        sections = {name: [text] for name, text in self.sections.items()}
        for server in self.servers:
            sections[server.backend].append(f"  server {server.name} {server.settings}")
        text = "".join(f"{line}\n" for lines in sections.values() for line in lines)
        return {**self.support_files, **self.certificates, CONFIG_FILE: text}


def render(
    frontend: Frontend,
    services: Sequence[CatalogEntry],
    identity: TlsIdentity | None,
    certificates: Sequence[str] = (),
) -> Configuration:
    """Build HAProxy's configuration for the services' routes.

    `certificates` are chains with their keys, as PEM; the first is the default.

    Without an identity, instances with TLS are left out. Raises InvalidInput.
    """
    pems = {f"server{number or ''}.pem": pem for number, pem in enumerate(certificates)}
    sections = {"": "\n".join([*_frontend(frontend, list(pems)), *_routes(services)])}
    files = {"trusted.lst": "".join(f"{network}\n" for network in frontend.trusted_proxies)}
    if frontend.is_https:
        files["certificates.lst"] = "".join(f"{name}\n" for name in pems)
    if identity is not None:
        files |= {CLIENT_FILE: identity.certificate + identity.key, "ca.pem": identity.roots}
        # A server that is added at run time can use only files that HAProxy has already loaded.
        sections["tls_files"] = f"backend tls_files\n  server unused 127.0.0.1:1 disabled {_TLS}"
    servers: dict[Server, None] = {}
    for service in services:
        check_label("service name", service.name)
        sections[f"service_{service.name}"] = "\n".join(_backend(service))
        servers |= dict.fromkeys(_servers(service, has_identity=identity is not None))
    return Configuration(sections, files, pems, list(servers))


def _frontend(frontend: Frontend, certificates: Sequence[str]) -> Iterator[str]:
    """Yield the global, default and frontend lines of the configuration."""
    bind = f"{frontend.address}:{frontend.port:d}"
    if frontend.is_https:
        # Only with strict-sni does HAProxy start without a certificate, as it must for a first ACME order.
        bind += " ssl crt-list certificates.lst alpn h2,http/1.1" + ("" if certificates else " strict-sni")
    yield _HEAD.format(
        account=f"uid {NOBODY}\n  gid {NOBODY}" if frontend.drops_root else "",
        owner=f"uid {NOBODY}" if frontend.drops_root else "",
        timeout_ms=frontend.timeout_ms,
        bind=bind,
        relay=RELAY_SOCKET,
        acl=RELAY_ACL,
    )
    if frontend.has_access_log:
        yield _ACCESS_LOG
    yield from _forwarded_headers(frontend)
    if frontend.redirect_from is not None:
        port = "" if frontend.port == 443 else f":{frontend.port:d}"
        yield "  bind {}:{:d} name redirect".format(*frontend.redirect_from)
        yield (
            f"  http-request redirect code 308 location https://%[var(txn.host)]{port}%[pathq]"
            " if is_redirect !{ path_beg /.well-known/acme-challenge/ }"
        )


def _forwarded_headers(frontend: Frontend) -> Iterator[str]:
    """Yield the rules that set X-Forwarded-* headers, accepting only those of trusted proxies."""
    yield "  acl is_trusted src -f trusted.lst"
    # The client is the last address that no trusted proxy has. It can forge the addresses before its own.
    condition = "is_trusted"
    for position in range(1, MAX_PROXIES + 1) if frontend.trusted_proxies else ():
        address = f"req.hdr_ip(X-Forwarded-For,-{position})"
        yield f"  http-request set-var(txn.client) {address} if {condition}"
        condition += f" {{ {address} -f trusted.lst }}"
    yield "  http-request del-header Forwarded"
    for header in ("X-Forwarded-For", "X-Real-IP"):
        yield f"  http-request set-header {header} %[var(txn.client)]"
    replace = (
        "  http-request set-header {0} {1} if {2} !is_trusted || {2} !{{ req.hdr({0}) -m found }}".format
    )
    yield replace("X-Forwarded-Host", "%[req.hdr(host)]", "")
    yield replace("X-Forwarded-Proto", "http", "is_redirect")
    yield replace("X-Forwarded-Proto", "https" if frontend.is_https else "http", "!is_redirect")


def _routes(services: Sequence[CatalogEntry]) -> Iterator[str]:
    """Yield the rules that choose a service's backend by host and path.

    Exact hosts come first, and own all their paths. Within a host, the longest path comes first.
    """
    yield "  use_backend current_worker if is_relayed"
    routes = [(route, each.name) for each in services for route in (*each.routes, *each.wildcard_routes)]
    routes.sort(key=lambda each: (each[0].is_wildcard, each[0].host, -len(each[0].path)))
    for (route, name), following in zip(routes, [*routes[1:], None], strict=False):
        route.validate()
        pattern = f"str {route.host}"
        if route.is_wildcard:
            pattern = f"reg ^[a-z0-9_-]+{route.host[1:].replace('.', '[.]')}$"
        host = f"{{ var(txn.host) -m {pattern} }}"
        if route.path == "/":
            yield f"  use_backend service_{name} if {host}"
            continue
        yield f"  use_backend service_{name} if {host} {{ path,concat(/) -m beg {route.path}/ }}"
        if following is None or following[0].host != route.host:
            yield f"  use_backend no_route if {host}"


def _backend(service: CatalogEntry) -> Iterator[str]:
    """Yield the lines of a service's backend, with its rate limit and without its servers."""
    yield f"backend service_{service.name}"
    yield "  http-request disable-l7-retry unless METH_GET"
    if service.rate_limit:
        # Only admitted requests count, so a client above the limit is slowed down and not locked out.
        yield "  stick-table type ipv6 size 100k expire 10s store gpc0,gpc0_rate(1s)"
        yield "  http-request track-sc0 var(txn.client)"
        yield f"  http-request deny deny_status 429 if {{ sc_gpc0_rate(0) ge {service.rate_limit:d} }}"
        yield "  http-request sc-inc-gpc0(0)"


def _servers(service: CatalogEntry, *, has_identity: bool) -> Iterator[Server]:
    """Yield a server and a fallback server for each usable instance of a service."""
    backend = f"service_{service.name}"
    host = dns_name(service.name)
    # Overloaded instances fail their checks, and a slow response is better than none.
    for each in service.instances or service.unhealthy:
        if not is_ip_address(each.address) or (each.tls and not has_identity):
            continue
        name = f"{each.address}:{each.port:d}"
        settings = f"{name} {_POOL}"
        if each.tls:
            name += "_tls"
            settings += f" {_TLS} sni str({host}) verifyhost {host}"
        yield Server(backend, name, f"{settings} {_BREAKER}")
        # Used while all breakers are open. Otherwise one failing URL could take the whole service down.
        yield Server(backend, f"{name}_fallback", f"{settings} backup")
