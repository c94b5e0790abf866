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
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from obstore.exceptions import BaseError, PermissionDeniedError
from obstore.store import S3Store

from raftos.backup import leases
from raftos.backup.leases import LOCK
from raftos.backup.results import TargetError
from raftos.backup.target import CONFIG
from raftos.common.system import TRUST_STORE_REMEDY
from raftos.errors import InvalidInput, NotFound

if TYPE_CHECKING:
    from obstore import ObjectMeta
    from obstore.store import ClientConfig

CREDENTIAL_SOURCES = (
    ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
    ("AWS_METADATA_ENDPOINT",),
)
"""The variables that each source needs. Without a complete set, obstore falls back to the instance role."""

ENDPOINT_VARIABLES = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
SIGNING_VARIABLES = (
    "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_TOKEN", "AWS_REGION",
    "AWS_DEFAULT_REGION",
)  # fmt: skip
END_MARKER = "zz-end"
"""Sorts after every reader's label, which starts with a backup's id or `all`."""
PUT_ATTEMPTS = 4
"""obstore retries server errors, but not the 400 with which S3 ends a stalled upload."""


class S3Target:
    """`s3://BUCKET/PREFIX`, configured by the `AWS_*` variables. Raises InvalidInput."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._renewed_s: float | None = None
        self._probe = os.urandom(16).hex()
        """The last object that was read or written; at first, a name that no object has."""
        self._has_config = False
        bucket, _, prefix = url.removeprefix("s3://").partition("/")
        if not re.fullmatch(r"[A-Za-z0-9._-]+", bucket):
            raise InvalidInput(f"{url!r} names no bucket; write s3://BUCKET/PREFIX")
        require_credentials(url)
        _check_variables()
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
        names = {*found["common_prefixes"], *(each["path"] for each in found["objects"])} - {""}
        if not names and (self._exists(self._probe) or self._exists(CONFIG)):
            raise self._false_listing()
        if CONFIG not in names and self._exists(CONFIG):  # The listing was truncated.
            names.add(CONFIG)
        self._has_config |= CONFIG in names
        return names

    def _exists(self, name: str) -> bool:
        # Credentials that may list only a prefix get a 403 for a missing object.
        with self._errors("read", name), suppress(FileNotFoundError, PermissionDeniedError):
            self._store.head(name)
            return True
        return False

    def _false_listing(self) -> TargetError:
        return TargetError(
            f"cannot list {self}: the response is incomplete, or not an S3 listing; check the endpoint"
        )

    def _list(self, folder: str) -> list[ObjectMeta]:
        """List all objects in a folder. Raises TargetError.

        obstore takes an HTML page for an empty listing, so an empty response proves nothing. The listing
        therefore continues beyond the folder, and is complete once it has another name, at the latest CONFIG.
        """
        prefix = f"{folder}/"
        found = []
        last = ""
        # For a folder that sorts after CONFIG, start just before that.
        for each in self._objects_after(min(folder, CONFIG[:-1])):
            last = each["path"]
            if last.startswith(prefix):
                found.append(each)
            elif last > prefix:
                return found
        if self._has_config and last < CONFIG:
            raise self._false_listing()
        if not last:
            self.entries()  # Raises if the endpoint's listings are not real.
        return found

    def _objects_after(self, name: str) -> Iterator[ObjectMeta]:
        """Yield the later objects in order. obstore takes a truncated page without a token for the last."""
        offset = None
        with self._errors("list"):
            while offset != name:
                offset = name
                for each in chain.from_iterable(self._store.list(offset=offset)):
                    if each["path"] > offset:
                        name = max(name, each["path"])
                        yield each

    def sizes(self, folder: str) -> dict[str, int]:
        return {each["path"].removeprefix(f"{folder}/"): each["size"] for each in self._list(folder)}

    def size(self, name: str) -> int:
        with self._errors("read", name), suppress(FileNotFoundError):
            # The body is not consumed. Unlike a HEAD, a GET that fails says why.
            return self._store.get(name).meta["size"]
        raise NotFound(f"{name} is missing from {self}")

    def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        self._probe = name
        self._has_config |= name == CONFIG  # A repository reads it only after it has its size.
        with self._errors("read", name), suppress(FileNotFoundError):
            if length is None:
                return bytes(self._store.get(name).bytes())[start:]
            return bytes(self._store.get_range(name, start=start, length=length))
        raise NotFound(f"{name} is missing from {self}")

    def write(self, name: str, content: bytes) -> None:
        self._check_lease()
        with self._errors("write", name):
            self._put(name, content)
        self._probe = name
        self._check_lease()

    def _put(self, name: str, content: bytes) -> None:
        """The first write that succeeds decides whether later ones carry a checksum."""
        fallback = self._fallback
        try:
            self._put_with_retries(self._store, name, content)
        except (BaseError, OSError) as error:
            if fallback is None or not _may_be_about_checksum(error):
                raise
            self._put_with_retries(fallback, name, content)
            self._store = fallback
        self._fallback = None

    def _put_with_retries(self, store: S3Store, name: str, content: bytes) -> None:
        for attempt in range(1, PUT_ATTEMPTS + 1):
            try:
                store.put(name, content, use_multipart=False)
            except (BaseError, OSError) as error:
                if attempt == PUT_ATTEMPTS or not _is_request_timeout(error):
                    raise
                self._check_lease()
            else:
                return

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
        if kind < CONFIG:
            return self._stamps(kind)
        # No object follows this folder, so a temporary one marks its end. The caller holds the lock.
        self.mark(kind, END_MARKER)
        try:
            stamps = self._stamps(kind)
        finally:
            with suppress(TargetError):  # One that remains is no lease, and is used again.
                self.unmark(kind, END_MARKER)
        if END_MARKER not in stamps:
            raise self._false_listing()
        del stamps[END_MARKER]
        return stamps

    def _stamps(self, kind: str) -> dict[str, object]:
        return {each["path"].removeprefix(f"{kind}/"): each["e_tag"] for each in self._list(kind)}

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


def _check_variables() -> None:
    """Raise InvalidInput for a setting that would make obstore panic. The message omits its value."""
    for name in (*ENDPOINT_VARIABLES, *SIGNING_VARIABLES):
        if not os.environ.get(name, "").isprintable():
            raise InvalidInput(f"{name} contains a line break or another control character; remove it")
    # Like obstore, use the first endpoint that is set.
    endpoint = next((each for each in ENDPOINT_VARIABLES if each in os.environ), None)
    if endpoint is not None and not _is_http_url(os.environ[endpoint]):
        raise InvalidInput(f"{endpoint} must be a URL such as https://HOST or http://HOST:PORT")


def _is_http_url(text: str) -> bool:
    try:
        url = urlsplit(text)
        return url.scheme in {"http", "https"} and bool(url.hostname) and url.port != 0 and " " not in text
    except ValueError:
        return False


def _is_request_timeout(error: Exception) -> bool:
    return "<Code>RequestTimeout</Code>" in str(error)


def _may_be_about_checksum(error: Exception) -> bool:
    """Return whether the store rejected a write for a reason other than a timeout or a rate limit."""
    is_rejected = re.search(r"status code: (?!408|429)(4\d\d|501)", str(error)) is not None
    return is_rejected and not _is_request_timeout(error)


def _cause(error: Exception) -> str:
    """The S3 error code and message; the rest of a response may repeat credentials."""
    text = str(error).partition("\n\nDebug source")[0]
    return ": ".join(re.findall(r"<(?:Code|Message)>([^<]*)", text)) or text.partition("\n")[0]
