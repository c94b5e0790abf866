"""The host names and addresses in a member's certificate."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import psutil

from raftos.config import EVERYWHERE, Config, split_address
from raftos.security.owner_certificate import normalized

_KUBERNETES = re.compile(r"(?P<name>.+)\.(?P<namespace>[^.]+)\.svc(\.(?P<domain>.+))?")
_HEADLESS_SUFFIX = "-members"
"""The manifests name the headless service after the client service, with this suffix."""


def certificate_names(config: Config) -> Iterator[str]:
    """Yield every name and address at which a client may reach this member, possibly repeated."""
    try:
        resolv_conf = Path("/etc/resolv.conf").read_text(encoding="ascii", errors="replace")
    except OSError:
        resolv_conf = ""
    advertised = urlsplit(config.effective_endpoint).hostname or ""
    for name in (*config.names, config.name, advertised, socket.gethostname()):
        yield from dns_forms(name, resolv_conf)
    if config.etcd_listen:
        etcd_host = urlsplit(config.effective_etcd_endpoint).hostname or ""
        if normalized(etcd_host) not in map(normalized, config.certificate_names):
            yield from dns_forms(etcd_host, resolv_conf)
    host, _ = split_address(config.api_address)
    if host in EVERYWHERE:
        for addresses in psutil.net_if_addrs().values():
            yield from (
                each.address for each in addresses if each.family in {socket.AF_INET, socket.AF_INET6}
            )
    else:
        yield host


def dns_forms(host: str, resolv_conf: str) -> Iterator[str]:
    """Yield the host and, for a Kubernetes service or pod, its shorter and longer names.

    The kubelet puts the cluster domain in the search list of resolv.conf, as `svc.DOMAIN`.
    """
    yield host
    if (match := _KUBERNETES.fullmatch(host)) is None:
        return
    searched = re.findall(r"^search\b.*?[ \t]svc\.(\S+)", resolv_conf, re.MULTILINE)
    names = [match["name"]]
    if "." not in match["name"]:
        names.append(match["name"].removesuffix(_HEADLESS_SUFFIX))
    for name in names:
        qualified = f"{name}.{match['namespace']}"
        yield from (name, qualified, f"{qualified}.svc")
        for domain in (match["domain"] or "cluster.local", *searched):
            yield f"{qualified}.svc.{domain.rstrip('.')}"
