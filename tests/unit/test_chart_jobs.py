"""The program of the chart's Jobs, without Kubernetes."""

import runpy
import subprocess
from pathlib import Path

PREPARE = Path(__file__).parents[2] / "deploy/helm/raftos/files/prepare.py"


def test_repeated_copy_of_homes_does_not_write_through_a_link(tmp_path):
    script = runpy.run_path(str(PREPARE))["COPY_HOMES"].replace("/var/", f"{tmp_path}/")
    (home := tmp_path / "tmp/raftos-a-home/7").mkdir(parents=True)
    (config := tmp_path / "config").write_text("the agent's")
    (home / "file").symlink_to(config)
    subprocess.run(["sh", "-c", script], check=True)
    (home / "file").unlink()
    (home / "file").write_text("the task's")
    subprocess.run(["sh", "-c", script], check=True)
    assert config.read_text() == "the agent's"
    assert (tmp_path / "lib/raftos/tmp/raftos-a-home/7/file").read_text() == "the task's"
