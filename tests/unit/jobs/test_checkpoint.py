"""A stored checkpoint is unpacked only inside its directory."""

import tarfile
from pathlib import Path

import pytest

from raftos.launcher.api import JobError
from raftos.launcher.checkpoint import _unpack

pytestmark = pytest.mark.usefixtures("project")


@pytest.mark.parametrize("name", ["../outside", "link/outside"])
def test_entry_outside_the_directory_is_rejected(name):
    link = tarfile.TarInfo("link")
    link.type, link.linkname = tarfile.SYMTYPE, ".."
    with tarfile.open("files.tar", "w") as tar:
        tar.addfile(link)
        tar.addfile(tarfile.TarInfo(name))
    Path("checkpoint").mkdir()
    with pytest.raises(JobError, match="outside"):
        _unpack(Path("files.tar"), Path("checkpoint"))
    assert not Path("outside").exists()
