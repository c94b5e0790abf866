"""Rejects virtual-hosted requests, which name their bucket in `Host`.

Read in path style, such a request would address another bucket or key. Nothing in a request tells
`BUCKET.DOMAIN` from an endpoint's own name, so a host name with a dot must be one of the member's names.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from functools import lru_cache

from raftos.gateways.s3.errors import S3Error
from raftos.state.limits import shown

USE_PATH_STYLE = "use path-style addressing (HOST/BUCKET/KEY)"


class Addressing:
    """Checks the `Host` of requests against the member's `names`."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = {name.lower().removesuffix(".") for name in names}

    def check(self, host: str) -> None:
        """Raise S3Error if a `Host` header could start with a bucket's name."""
        # Of an IPv6 address, this leaves a part without a dot.
        name = host.partition(":")[0].lower().removesuffix(".")
        if "." in name and name not in self._names and not _is_address(name):
            raise S3Error(
                "InvalidRequest",
                f"virtual-hosted requests are not supported; {USE_PATH_STYLE}. If {shown(name)} is the "
                "endpoint itself, add it to the members' `names` setting",
            )


@lru_cache(maxsize=64)
def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
