"""The conditions of writes: version numbers and version ids.

A path's version numbers restart at 1 once its file has moved away, or has left the trash. A **version id**
adds the id of the stored contents, which is never reused, so it cannot match a file that was written later.
Queries return version ids only from the level at which commands accept them.
"""

from __future__ import annotations

import re
from typing import Annotated

from raftos.errors import InvalidInput
from raftos.levels import FIRST_LEVEL, VERSION_IDS_SINCE
from raftos.state.command import described
from raftos.state.limits import check_number

# At most 15 digits, so that the number fits in an SQLite integer.
_VERSION_ID = re.compile("[1-9][0-9]{0,14}-[0-9a-f]{1,16}")

Expected = int | str | None
"""A version number or a version id; 0 if the file must not exist, and None for no condition."""

ExpectVersion = Annotated[
    Expected,
    described(
        "The `version_id` or the version number that the file must have; 0 if it must not exist. "
        "Otherwise the result is `conflict`.",
        examples=[1],
    ),
]
VersionId = Annotated[
    str, described("A value for `expect_version` that no later file has; empty for a folder.")
]


def version_id(version: int, content: int | None, level: int = VERSION_IDS_SINCE) -> str:
    """Return the id of a file's version; empty for a folder, or if `level` has no version ids."""
    return f"{version}-{content:x}" if content and level >= VERSION_IDS_SINCE else ""


def content_of(version: str) -> int:
    """Return the content id in a version id, for `inodes.open`."""
    return int(version.partition("-")[2], 16)


def is_expected(expected: Expected, version: int, content: int) -> bool:
    """Return whether a version meets a condition. For a missing file, both numbers are 0."""
    if isinstance(expected, str):
        return expected == version_id(version, content)
    return expected is None or expected == version


def version_number(expected: Expected) -> int | None:
    """Return the version number in a valid condition."""
    return int(expected.partition("-")[0]) if isinstance(expected, str) else expected


def condition_level(*conditions: Expected) -> int:
    """Return the lowest feature level that understands these conditions."""
    return VERSION_IDS_SINCE if any(isinstance(each, str) for each in conditions) else FIRST_LEVEL


def check_expected(expected: Expected, name: str = "expect_version", minimum: int = 0) -> None:
    """Validate an optional version number or version id. Raises InvalidInput."""
    if isinstance(expected, str):
        if not _VERSION_ID.fullmatch(expected):
            raise InvalidInput(f"{name} must be a number, or the `version_id` of a file")
    elif expected is not None:
        check_number(name, expected, minimum)
