"""The less common methods of the objects that `files.open` returns."""

import pytest

from raftos import Client
from tests.unit.api.restricted import run


def test_async_reader_keeps_the_version_that_it_opened(tmp_path):
    async def scenario(_api, client):
        await client.files.put("/f", b"first")
        async with client.files.open("/f", "rb") as file:
            await client.files.put("/f", b"second")
            assert await file.read(3) == b"fir"
            assert await file.tell() == 3

    run(tmp_path, scenario)


@pytest.mark.slow
def test_writer_reads_back_what_it_wrote(file_cluster):
    with Client() as client:
        with client.files.open("/f", "w+b") as file:
            file.write(b"a\nb\nc\n")
            file.seek(0)
            start = bytearray(2)
            assert file.readinto(start) == 2
            assert start == b"a\n"
            assert file.readall() == b"b\nc\n"
        with client.files.open("/f", "r+") as text:
            assert text.seekable()
            assert next(text) == "a\n"
            assert list(text) == ["b\n", "c\n"]
