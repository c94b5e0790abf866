"""A member can go back to 69f7414 with small chunks in several files."""

import pytest

from raftos.chunks import small
from tests.compat.releases import build
from tests.unit.chunks.disks import CONTENTS, everything, opened

COUNT = """
import pathlib, sys
from raftos.chunks.small import Small
store = Small(pathlib.Path(sys.argv[1], "small"), pathlib.Path(sys.argv[1], "damaged"))
print(len([store.read(name) for part in range(256) for name in store.names(part)]))
store.close()
"""


@pytest.mark.nightly
def test_released_version_reads_all_files(tmp_path, monkeypatch):
    monkeypatch.setattr(small, "MAX_FILE_BYTES", 60_000)
    with opened(folder := tmp_path / "files") as disk:
        for item in CONTENTS.items():
            disk.keep_small([item]).result()
    assert len(list((folder / "small").iterdir())) > 5
    release = build("69f7414", tmp_path / "release")
    assert int(release.run("python", "-c", COUNT, str(folder), home=tmp_path).stdout) == len(CONTENTS)
    with opened(folder) as disk:
        assert everything(disk) == CONTENTS
        assert disk.damage_count() == 0
