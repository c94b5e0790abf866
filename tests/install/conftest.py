"""An installation of the working tree on conda-forge's newest Python."""

import os
import re
import shutil
from pathlib import Path

import pytest

from tests.install.conda import newest_python, shell

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="package")
def clone(tmp_path_factory):
    """A repository with the working tree's files."""
    made = tmp_path_factory.mktemp("clone")
    shell(f"git ls-files -z --cached --others --exclude-standard | xargs -0 cp --parents -t {made}", ROOT)
    shell("git init -q && git add . && git -c user.name=test -c user.email=test@test commit -qm all", made)
    return made


@pytest.fixture(scope="package")
def installed(clone):
    """Runs a script against the TLS cluster that the README's first command starts."""
    if not shutil.which("micromamba"):
        pytest.skip("needs micromamba")
    (command,) = re.findall(r"^python3 .*dev start --detach$", (ROOT / "README.md").read_text(), re.MULTILINE)
    path = f"{clone}/.venv/bin:{newest_python().parent}:{os.environ['PATH']}"

    def run(script):
        return shell(script, clone, PATH=path, RAFTOS_HOME=clone / ".home", RAFTOS_DEV_TLS=1)

    try:
        assert "https://" in run(command)
        yield run
    finally:
        run("raftos dev stop || true")
