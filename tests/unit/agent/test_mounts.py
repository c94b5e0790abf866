"""A cleanup leaves alone what a task has mounted into its directories."""

import subprocess

import pytest

from raftos.agent.cleanup import remove_finished, remove_leftovers
from raftos.agent.trees import remove_tree


@pytest.mark.root
@pytest.mark.parametrize("name", ["data", "deep/a b\\n"])
def test_directory_is_kept_until_its_mount_is_gone(tmp_path, name):
    point = tmp_path / "my work/1-1" / name
    point.mkdir(parents=True)
    (tmp_path / "my work/1-10").mkdir()
    (tmp_path / "shared").mkdir()
    (tmp_path / "shared/results.csv").touch()
    (tmp_path / "link").symlink_to(tmp_path)
    work = tmp_path / "link/my work"
    if subprocess.run(["mount", "--bind", tmp_path / "shared", point], check=False).returncode:
        pytest.skip("needs permission to mount")
    try:
        remove_finished(work, ["1-1"])
        remove_leftovers(work, lambda _: False)
        assert (point / "results.csv").exists()
        with pytest.raises(OSError, match="unmount"):
            remove_tree(work / "1-1")
        assert [each.name for each in work.iterdir()] == ["1-1"]
    finally:
        subprocess.run(["umount", point], check=True)
    remove_leftovers(work, lambda _: False)
    assert not any(work.iterdir())
    assert (tmp_path / "shared/results.csv").exists()
