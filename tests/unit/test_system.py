"""Python builds and hosts that lack a feature."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftos.agent.supervisor import procfs
from raftos.common.system import has_trust_store, memfd_create


def test_memfd_without_python_support(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with os.fdopen(memfd_create("key"), "w+b") as file:
        assert Path(f"/proc/self/fd/{file.fileno()}").readlink().name.startswith("memfd:key")
        assert not os.get_inheritable(file.fileno())


def test_kill_without_pidfd(monkeypatch):
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    with subprocess.Popen(["sleep", "20"]) as process:
        started = procfs.read_stat(process.pid).started_ticks
        procfs.kill_exact(process.pid, started + 1)
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.05)
        procfs.kill_exact(process.pid, started)
        assert process.wait(10) == -signal.SIGKILL


def test_missing_trust_store_is_named(monkeypatch, tmp_path):
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "missing"))
    assert not has_trust_store()
    variables = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    variables |= {
        "AWS_ACCESS_KEY_ID": "key",
        "AWS_SECRET_ACCESS_KEY": "secret",
        "AWS_ENDPOINT_URL_S3": "http://127.0.0.1:9",
    }
    code = "from raftos.backup.s3_target import S3Target; S3Target('s3://bucket')"
    done = subprocess.run([sys.executable, "-c", code], env=variables, capture_output=True, check=False)
    assert b"install the package ca-certificates" in done.stderr
    (tmp_path / "ca.pem").touch()
    assert has_trust_store()


@pytest.mark.parametrize(
    ("module", "library", "entry"),
    [
        ("_sqlite3", "SQLite", "from raftos.__main__ import main; sys.exit(main())"),
        ("_ssl", "OpenSSL", "from raftos_cli.entry import main; sys.argv[1:] = ['status']; main()"),
    ],
)
def test_incomplete_python_is_named(tmp_path, module, library, entry):
    code = f"import sys; sys.modules[{module!r}] = None; {entry}"
    variables = {**os.environ, "RAFTOS_HOME": str(tmp_path)}
    done = subprocess.run([sys.executable, "-c", code], env=variables, capture_output=True, check=False)
    assert done.returncode == 1
    assert f"built without {library}".encode() in done.stderr
    assert b"Traceback" not in done.stderr
