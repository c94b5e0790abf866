"""Recognizes virtual-hosted requests, which name their bucket in `Host`, and rejects them.

Read in path style, such a request would address another bucket or key. A host is virtual if it is not a name
of the member, and either ends in one (`docs.localhost`) or starts with an existing bucket's name.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache

from raftos.api.http.connection import Request
from raftos.errors import Denied, InvalidInput, NotFound
from raftos.gateways.s3.call import Call
from raftos.gateways.s3.errors import S3Error
from raftos.member.policy.files import require_visible
from raftos.state.domains import files

USE_PATH_STYLE = "use path-style addressing (HOST/BUCKET/KEY)"
_MAX_HOST_CHARS = 253
"""The limit of DNS, which also bounds the lookups for one request."""


class Addressing:
    """Checks the `Host` of requests against the member's `names`."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = {"localhost", "127.0.0.1", *(name.lower().removesuffix(".") for name in names)}

    def check_domain(self, request: Request) -> None:
        """Raise S3Error if the host is a subdomain of one of the member's names."""
        for bucket, domain in self._splits(request):
            if domain in self._names:
                raise _virtual_host(bucket, domain)

    async def check_bucket(self, call: Call) -> None:
        """Raise S3Error if the host starts with a bucket that the caller can see."""
        for bucket, domain in self._splits(call.request):
            with suppress(Denied, InvalidInput, NotFound):
                files.check_path(f"/{bucket}")
                require_visible(call.who, f"/{bucket}")
                if (await call.files.groups.ask(files.Stat(f"/{bucket}"))).kind == "folder":
                    raise _virtual_host(bucket, domain)

    def _splits(self, request: Request) -> list[tuple[str, str]]:
        """Return every way to read the host as BUCKET.DOMAIN; none for an address or a member's name."""
        host = (request.header(b"host") or "").partition(":")[0].lower().removesuffix(".")[:_MAX_HOST_CHARS]
        if host in self._names or _is_address(host):
            return []
        return [(host[:at], host[at + 1 :]) for at, character in enumerate(host) if character == "." and at]


@lru_cache(maxsize=64)
def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _virtual_host(bucket: str, domain: str) -> S3Error:
    return S3Error(
        "InvalidRequest",
        f"virtual-hosted requests are not supported; {USE_PATH_STYLE}. If {bucket}.{domain} is the endpoint "
        "itself, add it to the members' `names` setting",
    )
