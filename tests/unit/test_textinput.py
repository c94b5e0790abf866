"""The bounded reader of user-supplied text."""

import io
import os
import threading

import pytest

from raftos.common.textinput import read_bytes, read_lines, read_text
from raftos.errors import InvalidInput, TooLarge


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_saved_forms_read_alike(tmp_path, encoding, end):
    file = tmp_path / "list.txt"
    file.write_bytes(f"café{end}{end}a\u2028b{end}".encode(encoding))
    assert read_text(file, 100) == "café\n\na\u2028b\n"
    assert read_bytes(file, 100) == file.read_bytes()
    with file.open("rb") as stream:
        assert list(read_lines(stream, 100)) == ["café", "", "a\u2028b"]


@pytest.mark.parametrize(
    ("content", "cause"), [(b"a\r\ncaf\xe9", "line 2.*Windows-1252"), ("ab".encode("utf-16-le"), "UTF-16")]
)
def test_other_encodings_are_named(tmp_path, content, cause):
    (tmp_path / "list.txt").write_bytes(content)
    with pytest.raises(InvalidInput, match=f"list.txt.*{cause}"):
        read_text(tmp_path / "list.txt", 100)


@pytest.mark.parametrize("read", [read_text, lambda *args: next(read_lines(*args))])
def test_reading_stops_at_the_limit(read):
    assert read(io.BytesIO(b"x" * 10), 10) == "x" * 10
    stream = io.BytesIO(b"x" * 1000)
    with pytest.raises(TooLarge):
        read(stream, 10)
    assert stream.tell() == 11


@pytest.mark.parametrize("end", [b"\n", b"\r\n", b"\r"])
def test_lines_are_not_read_ahead(end):
    stream = io.BytesIO(b"one" + end + b"\xff\r\n")
    assert next(read_lines(stream, 3)) == "one"
    assert stream.read() == b"\xff\r\n"


@pytest.mark.parametrize("read", [read_lines, lambda *arguments: read_text(*arguments).split()])
def test_non_blocking_pipe_is_read_to_its_end(read):
    ours, theirs = os.pipe()
    os.set_blocking(ours, False)
    os.write(theirs, b"one\n")
    threading.Timer(0.05, lambda: (os.write(theirs, b"two\n"), os.close(theirs))).start()
    with os.fdopen(ours, "rb") as stream:
        assert list(read(stream, 100)) == ["one", "two"]


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32-le"])
def test_limit_applies_to_each_line_of_a_wide_encoding(encoding):
    def lines(text, cut=None):
        return list(read_lines(io.BytesIO(f"\ufeff{text}".encode(encoding)[:cut]), 10))

    assert lines("\u4e0a\u0d0a🙂\r\n" * 50 + "x" * 10) == ["\u4e0a\u0d0a🙂"] * 50 + ["x" * 10]
    with pytest.raises(InvalidInput, match="line 2: longer"):
        lines("a\n" + "x" * 11)
    with pytest.raises(InvalidInput, match="line 2: not valid UTF"):
        lines("a\nb", -1)
