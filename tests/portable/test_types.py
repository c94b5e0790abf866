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
        "--exclude", "raftos_cli/(dev/|gateway/|fs/fuse)|raftos/mount/",  # Only for Linux.
        "cli/raftos_cli", "raftos/client", "raftos/backup", "raftos/security",
        "raftos/common/durable.py", "raftos/common/portable.py", "raftos/common/textinput.py",
    )  # fmt: skip


PROGRAM = """
from datetime import timedelta
from raftos import Client
from raftos import NotFound  # type: ignore[attr-defined]
from raftos.client import Conflict  # type: ignore[attr-defined]

client = Client()
client.lock("x", ttl_s="30s", wait_s=timedelta(1))
client.chat.create("r", keep_s=timedelta(days=1))
client.ledger.hold("a", "b", 1, id="h", timeout_s="1h")
client.sessions.open(duration_s="1h")
client.jobs.run("job.py", inputs=["in"], items=[1, 2], retries=1, time_limit_s="1h", key=None)
client.jobs.submit("job.py", retrys=1)  # type: ignore[call-arg]
client.jobs.run("job.py", retrys=1)  # type: ignore[call-arg]
rooms: list[str] = [found.room for found in client.chat.search("word")]
"""


def test_documented_calls_pass_and_misspellings_fail(tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    (tmp_path / "program.py").write_text(PROGRAM)
    assert "Success" in output(sys.executable, "-m", "mypy", "--warn-unused-ignores", tmp_path / "program.py")
