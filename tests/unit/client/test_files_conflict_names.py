"""A conflict copy keeps its extension."""

import re

import pytest

from raftos.client.files.conflict_names import conflict_name


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("a.md", "a*.md"),
        ("v1.2.tar.gz", "v1.2*.tar.gz"),
        ("Makefile", "Makefile*"),
        (".env", ".env*"),
        ("Dr. No", "Dr. No*"),
        ("é" * 125 + ".md", "é" * 100 + "*.md"),
    ],
)
def test_mark_goes_before_the_extension(name, expected):
    assert re.sub(r"\.conflict-\d{8}T\d{6}Z-\w{4}", "*", conflict_name(name)) == expected
