"""After a power cut, the real uv's cache is verified instead of deleted if it is the user's."""

import base64
import hashlib
import os
import threading
import zipfile

import pytest

from raftos.client.jobs.resolver import find_uv
from raftos.launcher.api import JobError
from raftos.launcher.environment import virtual_environment
from tests.unit.jobs.cache_files import marker

CODE = "answer = 42\n"
FILES = {
    "tiny.py": CODE,
    "tiny-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: tiny\nVersion: 1\n",
    "tiny-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
}


class Job:
    def __init__(self, home):
        self.home = home
        self.wheel = home / "tiny-1-py3-none-any.whl"
        record = ""
        with zipfile.ZipFile(self.wheel, "w") as wheel:
            for name, text in FILES.items():
                wheel.writestr(name, text)
                digest = base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).decode()
                record += f"{name},sha256={digest.rstrip('=')},{len(text)}\n"
            wheel.writestr("tiny-1.dist-info/RECORD", record)

    def extract(self, _table, directory):
        (directory / "requirements.txt").write_text(str(self.wheel))

    def run_until_power_cut(self):
        before = set(threading.enumerate())
        try:
            with virtual_environment(self, {}, self.home) as venv:
                marker(venv, "earlier")
                return next(venv.rglob("tiny.py")).read_text()
        finally:
            for thread in set(threading.enumerate()) - before:
                thread.join()


@pytest.fixture
def job(tmp_path, monkeypatch):
    for name in [each for each in os.environ if each.startswith("UV_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("RAFTOS_JOB_UV", find_uv())
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("RAFTOS_RESULT", str(tmp_path / "scratch/result"))
    return Job(tmp_path)


@pytest.mark.parametrize("setting", ["UV_OFFLINE=1", "UV_LINK_MODE=symlink", "UV_CACHE_DIR={}/uv"])
def test_users_cache_survives(job, monkeypatch, capsys, setting):
    monkeypatch.setenv(*setting.format(job.home).split("=", 1))
    job.run_until_power_cut()
    (job.home / "uv/results.csv").touch()
    cached = set(job.home.glob("uv/**/*"))
    assert job.run_until_power_cut() == CODE
    assert cached <= set(job.home.glob("uv/**/*"))
    assert "damaged" not in capsys.readouterr().err


@pytest.mark.parametrize("link_mode", ["hardlink", "symlink"], ids=["own cache", "user's cache"])
@pytest.mark.parametrize(
    ("pattern", "left"), [("tiny.py", ""), ("tiny.py", "\0" * len(CODE)), ("*/WHEEL", "")]
)
def test_damaged_cache_is_not_used(job, monkeypatch, link_mode, pattern, left):
    monkeypatch.setenv("UV_LINK_MODE", link_mode)
    job.run_until_power_cut()
    next(job.home.glob(f"**/uv/archive-v*/*/{pattern}")).write_text(left)
    assert job.run_until_power_cut() == CODE
    assert os.environ["UV_LINK_MODE"] == link_mode
    assert os.environ.get("UV_NO_CACHE") is None


def test_failure_names_the_remedy(job, monkeypatch):
    monkeypatch.setenv("UV_OFFLINE", "1")
    job.run_until_power_cut()
    job.wheel.unlink()
    with pytest.raises(JobError, match="uv cache clean"):
        job.run_until_power_cut()
