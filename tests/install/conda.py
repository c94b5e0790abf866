"""Installs conda-forge's newest Python, which `tox -e conda` and the installation tests use."""

import os
import shutil
import subprocess
from pathlib import Path

PREFIX = Path(__file__).parents[2] / ".tox" / "conda-python"


def newest_python():
    """Return the interpreter's path, after installing it with micromamba if necessary."""
    if not (PREFIX / "installed").exists():
        shutil.rmtree(PREFIX, ignore_errors=True)
        create = ("micromamba", "create", "--yes", "--quiet", "--prefix", PREFIX, "--channel", "conda-forge")
        subprocess.run((*create, "python"), check=True, stdout=subprocess.DEVNULL, timeout=300)
        (PREFIX / "installed").touch()
    return PREFIX / "bin" / "python3"


def shell(script, directory, **variables):
    environment = {**os.environ, **{name: str(value) for name, value in variables.items()}}
    done = subprocess.run(
        ["bash", "-euc", script], cwd=directory, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, f"{script}\n{done.stdout}\n{done.stderr}"
    return done.stdout


if __name__ == "__main__":
    subprocess.run((newest_python(), "--version"), check=True)
