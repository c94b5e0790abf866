"""A backup target in an S3 bucket, through obstore.

A marker is an object `KIND/LABEL`, and its stamp is its ETag. The lock is a lease. A writer that could not
renew it for half of its time stops writing.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from obstore.exceptions import BaseError
from obstore.store import S3Store

from raftos.backup import leases
from raftos.backup.leases import LOCK
from raftos.backup.results import TargetError
from raftos.common.system import TRUST_STORE_REMEDY
from raftos.errors import InvalidInput, NotFound

if TYPE_CHECKING:
    from obstore.store import ClientConfig

CREDENTIAL_SOURCES = (
    ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
    ("AWS_METADATA_ENDPOINT",),
)
"""The variables that each source needs. Without a complete set, obstore falls back to the instance role."""


class S3Target:
    """`s3://BUCKET/PREFIX`, configured by the `AWS_*` variables. Raises InvalidInput."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._renewed_s: float | None = None
        bucket, _, prefix = url.removeprefix("s3://").partition("/")
        if not re.fullmatch(r"[A-Za-z0-9._-]+", bucket):
            raise InvalidInput(f"{url!r} names no bucket; write s3://BUCKET/PREFIX")
        require_credentials(url)
        options: ClientConfig = {"allow_http": True, "timeout": timedelta(minutes=10)}
        try:
            if bundle := os.environ.get("AWS_CA_BUNDLE"):
                options["root_certificate"] = Path(bundle).read_bytes()
            # Some stores lack `DeleteObjects`.
            connect = partial(
                S3Store,
                bucket,
                prefix=prefix.strip("/") or None,
                client_options=options,
                disable_bulk_delete=True,
            )
            # Object Lock rejects a write without a checksum, and some stores reject one with it.
            algorithm = os.environ.get("AWS_CHECKSUM_ALGORITHM")
            self._store = connect(checksum_algorithm=algorithm or "SHA256")
            self._fallback = None if algorithm else connect()
        except (BaseError, OSError, ValueError) as error:
            cause = _cause(error)
            if "No CA certificates" in str(error):  # The HTTP client needs them even for an http:// endpoint.
                cause = f"this host has no CA certificates; {TRUST_STORE_REMEDY}"
            raise InvalidInput(f"cannot use {url}: {cause}") from error

    def __str__(self) -> str:
        return self._url

    def entries(self) -> set[str]:
        with self._errors("list"):
            found = self._store.list_with_delimiter()
        return {*found["common_prefixes"], *(each["path"] for each in found["objects"])} - {""}

    def sizes(self, folder: str) -> dict[str, int]:
        with self._errors("list", folder):
            found = self._store.list(folder).collect()
        return {each["path"].removeprefix(f"{folder}/"): each["size"] for each in found}

    def size(self, name: str) -> int:
        with self._errors("read", name), suppress(FileNotFoundError):
            # The body is not consumed. Unlike a HEAD, a GET that fails says why.
            return self._store.get(name).meta["size"]
        raise NotFound(f"{name} is missing from {self}")

    def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        with self._errors("read", name), suppress(FileNotFoundError):
            if length is None:
                return bytes(self._store.get(name).bytes())[start:]
            return bytes(self._store.get_range(name, start=start, length=length))
        raise NotFound(f"{name} is missing from {self}")

    def write(self, name: str, content: bytes) -> None:
        self._check_lease()
        with self._errors("write", name):
            self._put(name, content)
        self._check_lease()

    def _put(self, name: str, content: bytes) -> None:
        """The first write that succeeds decides whether later ones carry a checksum."""
        fallback = self._fallback
        try:
            self._store.put(name, content, use_multipart=False)
        except (BaseError, OSError) as error:
            if fallback is None or not re.search(r"status code: (4\d\d|501)", str(error)):
                raise
            fallback.put(name, content, use_multipart=False)
            self._store = fallback
        self._fallback = None

    def delete(self, name: str) -> None:
        self._check_lease()
        with self._errors("delete", name), suppress(FileNotFoundError):
            self._store.delete(name)

    def mark(self, kind: str, label: str) -> None:
        self.write(f"{kind}/{label}", os.urandom(16))

    def unmark(self, kind: str, label: str) -> None:
        name = f"{kind}/{label}"
        with self._errors("delete", name), suppress(FileNotFoundError):
            self._store.delete(name)

    def markers(self, kind: str) -> dict[str, object]:
        with self._errors("list", kind):
            found = self._store.list(kind).collect()
        return {
            each["path"].removeprefix(f"{kind}/"): each["e_tag"] for each in found if each["path"] != kind
        }

    @contextmanager
    def lock(self) -> Iterator[None]:
        label = os.urandom(16).hex()
        began_s = time.monotonic()
        self._renew(label)
        if time.monotonic() - began_s > leases.RENEW_S:
            # Start the lease again. That is safe, because the other writers are listed afterwards.
            self._renewed_s = None
            self._renew(label)
        try:
            with leases.holding(self, LOCK, label, partial(self._renew, label), began_s):
                leases.wait_for_other_writers(self, label)
                yield
        finally:
            self._renewed_s = None

    def _renew(self, label: str) -> None:
        started_s = time.time()  # Unlike the monotonic clock, this one counts while a laptop sleeps.
        self.mark(LOCK, label)
        self._renewed_s = started_s

    def _check_lease(self) -> None:
        if self._renewed_s is not None and time.time() - self._renewed_s > leases.LEASE_S / 2:
            raise TargetError(f"could not renew the lock on {self}; check the connection and retry")

    @contextmanager
    def _errors(self, action: str, name: str = "") -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError) as error:
            raise TargetError(f"cannot {action} {self._url.rstrip('/')}/{name}: {_cause(error)}") from error


def require_credentials(url: str) -> None:
    """Raises InvalidInput unless the environment names a source of credentials completely."""
    if any(all(map(os.environ.get, names)) for names in CREDENTIAL_SOURCES):
        return
    names = next((each for each in CREDENTIAL_SOURCES if os.environ.get(each[0])), CREDENTIAL_SOURCES[0])
    raise InvalidInput(f"no credentials for {url}; set {' and '.join(names)}")


def _cause(error: Exception) -> str:
    """The S3 error code and message; the rest of a response may repeat credentials."""
    text = str(error).partition("\n\nDebug source")[0]
    return ": ".join(re.findall(r"<(?:Code|Message)>([^<]*)", text)) or text.partition("\n")[0]
