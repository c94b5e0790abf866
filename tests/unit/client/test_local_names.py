import pytest

from raftos.client.files.local_names import LocalNames


@pytest.mark.parametrize("name", ["..\\out.txt", "C:x", "a/nul", "COM1 .txt/a", ".. /a", "a.", "a?"])
def test_name_is_rejected_only_on_windows(name):
    assert [bool(LocalNames(each).reserve(name)) for each in ("win32", "darwin", "linux")] == [
        True,
        False,
        False,
    ]


@pytest.mark.parametrize(
    ("platform", "expected"), [("win32", ["A/z"]), ("darwin", ["A/z", "e\u0301"]), ("linux", [])]
)
def test_collisions(platform, expected):
    names = ["a/x", "a/y", "A/z", "\u00e9", "e\u0301", "console"]
    assert list(filter(LocalNames(platform).reserve, names)) == expected
