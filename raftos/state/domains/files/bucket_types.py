"""Types for S3's object tags, and for the CORS and lifecycle rules of a bucket (a top-level folder).

A tag is the header `tag:KEY` of a file's version, so it is committed, copied and restored with the contents.
Rules belong to the folder: they move with it, and have no effect while it is not at the top level.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, ClassVar

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import BUCKET_RULES_SINCE, BUCKET_TAGS_SINCE
from raftos.state.command import Answers, Command, Query, described
from raftos.state.domains.files.spec import MAX_PATH_BYTES, Path, check_file, parts_of
from raftos.state.features import since
from raftos.state.limits import check_count, check_number, check_text, shown

TAG_PREFIX = "tag:"
MAX_TAGS = 10
MAX_TAG_KEY = 128
MAX_TAG_VALUE = 256
MAX_BUCKET_TAGS = 50
MAX_CORS_RULES = 100
MAX_LIFECYCLE_RULES = 1_000
MAX_RULES_BYTES = 64 * 1024
MAX_RULE_ID = 255
CORS_METHODS = ("GET", "PUT", "HEAD", "POST", "DELETE")
DAY_MS = 86_400_000
MAX_DAYS = 1_000_000

Bucket = Annotated[str, described("A top-level folder.", minLength=2, examples=["/docs"])]


def tags_in(headers: Mapping[str, str]) -> dict[str, str]:
    """A version's tags, sorted by key."""
    names = sorted(name for name in headers if name.startswith(TAG_PREFIX))
    return {name.removeprefix(TAG_PREFIX): headers[name] for name in names}


def with_tags(headers: Mapping[str, str], tags: Mapping[str, str]) -> dict[str, str]:
    """Return the headers with their tags replaced."""
    others = {name: value for name, value in headers.items() if not name.startswith(TAG_PREFIX)}
    return others | {TAG_PREFIX + key: value for key, value in tags.items()}


def check_tags(tags: Mapping[str, str], max_count: int = MAX_TAGS) -> None:
    """Check the number, length and characters of S3 tags. Raises InvalidInput."""
    check_count("tags", len(tags), 0, max_count)
    for key, value in tags.items():
        check_count("characters in a tag's key", len(key), 1, MAX_TAG_KEY)
        check_count("characters in a tag's value", len(value), 0, MAX_TAG_VALUE)
        check_text("tag", key + value, MAX_RULES_BYTES)


class SetTags(Command, frozen=True, tag="files.set_tags"):
    """Replace a file's S3 tags, without creating a version. Rejected with `not_found`."""

    since: ClassVar[int] = BUCKET_RULES_SINCE

    path: Path
    tags: Annotated[dict[str, str], described(f"Up to {MAX_TAGS} values, by key.")]
    bucket: Annotated[
        bool | msgspec.UnsetType,
        described(f"`path` is a bucket, which can have {MAX_BUCKET_TAGS} tags."),
        since(BUCKET_TAGS_SINCE),
    ] = msgspec.UNSET

    def validate(self) -> None:
        check_file(self.path)
        if self.bucket:
            _check_bucket(self)
        check_tags(self.tags, MAX_BUCKET_TAGS if self.bucket else MAX_TAGS)


class Tags(msgspec.Struct, frozen=True):
    """A file's S3 tags."""

    tags: dict[str, str]


class CorsRule(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The S3 requests that pages of other origins may send. An origin or a header may contain one `*`."""

    origins: tuple[str, ...]
    methods: tuple[str, ...]
    headers: tuple[str, ...] = ()
    expose: tuple[str, ...] = ()
    max_age_s: int | None = None
    id: str = ""

    def validate(self) -> None:
        if not self.origins or not self.methods or not set(self.methods) <= set(CORS_METHODS):
            raise InvalidInput(f"a CORS rule needs an origin, and methods from {', '.join(CORS_METHODS)}")
        for text in (*self.origins, *self.headers, *self.expose):
            check_text("CORS rule", text, MAX_PATH_BYTES)
            if text.count("*") > 1:
                raise InvalidInput(f"{shown(text)} has more than one *")
        check_number("the maximum age", self.max_age_s or 0, 0, 2**31 - 1)


class LifecycleRule(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Deletes the files whose key starts with `prefix` after `days`, and their uploads after `abort_days`.

    `has_filter` records whether S3 shows the prefix inside a `Filter`.
    """

    id: str
    prefix: str
    days: int | None = None
    abort_days: int | None = None
    enabled: bool = True
    has_filter: bool = True

    def validate(self) -> None:
        check_text("prefix", self.prefix, MAX_PATH_BYTES)
        if self.days is None and self.abort_days is None:
            raise InvalidInput(f"the lifecycle rule {shown(self.id)} has no action")
        for days in (self.days, self.abort_days):
            check_number("the number of days", 1 if days is None else days, 1, MAX_DAYS)


class BucketRules(msgspec.Struct, frozen=True):
    """The CORS and lifecycle rules of a bucket, and its tags if it has any."""

    cors: tuple[CorsRule, ...] = ()
    lifecycle: tuple[LifecycleRule, ...] = ()
    tags: dict[str, str] | msgspec.UnsetType = msgspec.UNSET

    def expiry(self, key: str) -> tuple[int, str] | None:
        """The days after which a file expires, and the id of the earliest rule; None if no rule applies."""
        rules = (each for each in self.lifecycle if each.enabled and key.startswith(each.prefix))
        return min(((each.days, each.id) for each in rules if each.days), default=None)


def expires_ms(since_ms: int, days: int) -> int:
    """Add days to a wall-clock time, and round up to midnight UTC, as Amazon S3 does."""
    return (since_ms // DAY_MS + days + 1) * DAY_MS


def _check_bucket(request: SetRules | GetRules | SetTags) -> None:
    check_file(request.path)
    if len(parts_of(request.path)) > 1:
        raise InvalidInput(f"{shown(request.path)} is not a bucket; name a top-level folder")


class SetRules(Command, frozen=True, tag="files.set_rules"):
    """Replace a bucket's CORS or lifecycle rules. An omitted list is unchanged. Rejected with `not_found`."""

    since: ClassVar[int] = BUCKET_RULES_SINCE

    path: Bucket
    cors: Annotated[tuple[CorsRule, ...] | None, described("The first matching rule applies.")] = None
    lifecycle: Annotated[tuple[LifecycleRule, ...] | None, described("The earliest expiry applies.")] = None

    def validate(self) -> None:
        _check_bucket(self)
        cors = self.cors or ()
        lifecycle = self.lifecycle or ()
        check_count("CORS rules", len(cors), 0, MAX_CORS_RULES)
        check_count("lifecycle rules", len(lifecycle), 0, MAX_LIFECYCLE_RULES)
        rules: tuple[CorsRule | LifecycleRule, ...] = (*cors, *lifecycle)
        for rule in rules:
            check_count("characters in a rule's id", len(rule.id), 0, MAX_RULE_ID)
            check_text("rule's id", rule.id, MAX_PATH_BYTES)
            rule.validate()
        if len({each.id for each in lifecycle}) < len(lifecycle):
            raise InvalidInput("two lifecycle rules have the same id")
        check_count("bytes of rules", len(msgspec.msgpack.encode(rules)), 0, 2 * MAX_RULES_BYTES)


class GetRules(Query, frozen=True, tag="files.rules"):
    """Get a bucket's CORS and lifecycle rules; none if it does not exist."""

    point: ClassVar[bool] = True

    path: Bucket

    validate = _check_bucket


class ExpireFile(Command, frozen=True, tag="files.expire_file"):
    """Delete a file if, when this is applied, it is older than a lifecycle rule of its bucket allows."""

    since: ClassVar[int] = BUCKET_RULES_SINCE
    internal: ClassVar[bool] = True

    path: Path

    def validate(self) -> None:
        check_file(self.path)


ANSWERS: Answers = {SetTags: Tags, SetRules: BucketRules, GetRules: BucketRules}
