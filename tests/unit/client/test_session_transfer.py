"""What a download accepts from the `tar` of a session."""

import io
import tarfile

import pytest

from raftos.client.sessions.transfer import download
from raftos.errors import RaftosError
from raftos.rpc.machines import Execution, Piece


def sending(*members, cut=None):
    """A session that sends a directory with these members. A name that ends with `@` is a link to `../..`."""
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as archive:
        for name in ("./top/", *members):
            member = tarfile.TarInfo(name.rstrip("@/"))
            member.type = {"/": tarfile.DIRTYPE, "@": tarfile.SYMTYPE}.get(name[-1], tarfile.REGTYPE)
            member.linkname, member.size = "../..", 4 if member.isfile() else 0
            archive.addfile(member, io.BytesIO(b"data"))

    async def execute(_argv):
        yield Execution(pieces=[Piece(0, "stdout", file.getvalue()[:cut])], next=0, ended=True, exit_code=0)

    return execute


async def test_directory_is_unpacked(tmp_path):
    await download(sending("./top/a/", "./top/a/b"), "top", str(tmp_path))
    assert (tmp_path / "top/a/b").read_bytes() == b"data"


@pytest.mark.parametrize(
    "execute",
    [
        sending("./other"),
        sending("./top/../../a"),
        sending("./top/../"),
        sending("./top/link@", "./top/link/a"),
        sending("./top/link@", "./top/link"),
        sending("./top/a", cut=1026),
    ],
)
async def test_malformed_archive_leaves_nothing(tmp_path, execute):
    with pytest.raises(RaftosError):
        await download(execute, "top", str(tmp_path))
    assert not list(tmp_path.iterdir())
