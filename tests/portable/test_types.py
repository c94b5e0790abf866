import sys

import pytest

from tests.deploy.tools import output
from tools.markdown import ROOT

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]


@pytest.mark.parametrize("platform", ["darwin", "win32"])
def test_client_type_checks(platform, tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    assert "Success" in output(
        sys.executable, "-m", "mypy", "--platform", platform, "--cache-dir", tmp_path,
        "--follow-imports=silent", "--no-warn-unreachable",
        "--exclude", "raftos_cli/(dev/|gateway/|fs/fuse)|client/mount/",  # Only for Linux.
        "cli/raftos_cli", "raftos/client", "raftos/backup", "raftos/security",
        "raftos/common/durable.py", "raftos/common/portable.py", "raftos/common/textinput.py",
    )  # fmt: skip
