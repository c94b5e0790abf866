"""Python builds and hosts that lack a feature."""

import ctypes
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftos.agent.supervisor import procfs
from raftos.common.system import has_trust_store, limit_malloc_arenas, memfd_create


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
        pytest.param(
            "_ctypes", "libffi", "from raftos.__main__ import main; sys.exit(main())", marks=pytest.mark.slow
        ),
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


COUNT_ARENAS = """
import ctypes, sys, threading, types
def serve():
    barrier = threading.Barrier(5)
    for _ in range(4):
        threading.Thread(target=lambda: (bytearray(9_999), barrier.wait())).start()
    barrier.wait()
    ctypes.CDLL(None).malloc_stats()
sys.modules["raftos.node.main"] = types.SimpleNamespace(main=serve)
from raftos.__main__ import main
main()
"""


@pytest.mark.parametrize(
    ("variables", "arenas"),
    [({}, 1), ({"MALLOC_ARENA_MAX": "3"}, 3), ({"GLIBC_TUNABLES": "glibc.malloc.arena_max=2"}, 2)],
)
def test_daemon_has_one_arena_unless_the_operator_chose_more(variables, arenas):
    done = subprocess.run(
        [sys.executable, "-c", COUNT_ARENAS], env=variables, capture_output=True, check=True
    )
    assert done.stderr.count(b"Arena ") == arenas


ALLOCATE_AGAIN = """
import ctypes, sys, types
def serve():
    libc = ctypes.CDLL(None)
    libc.malloc.restype = libc.sbrk.restype = ctypes.c_void_p
    for size_mib in (20, 4):
        libc.free(ctypes.c_void_p(libc.malloc(size_mib << 20)))
        print("heap" if libc.malloc(size_mib << 20) < libc.sbrk(0) else "mapped")
sys.modules["raftos.node.main"] = types.SimpleNamespace(main=serve)
from raftos.__main__ import main
main()
"""


@pytest.mark.parametrize(
    ("variables", "places"),
    [
        ({}, "mapped heap"),
        ({"MALLOC_MMAP_THRESHOLD_": "30000000"}, "heap heap"),
        ({"GLIBC_TUNABLES": "glibc.malloc.mmap_threshold=1000000"}, "mapped mapped"),
    ],
)
def test_daemon_keeps_blocks_larger_than_a_chunk_out_of_its_heap(variables, places):
    output = subprocess.check_output([sys.executable, "-c", ALLOCATE_AGAIN], env=variables, text=True)
    assert output.split() == places.split()


def test_arena_limit_needs_neither_glibc_nor_ctypes_and_is_not_inherited(monkeypatch):
    monkeypatch.delenv("MALLOC_ARENA_MAX", raising=False)
    monkeypatch.setattr(ctypes, "CDLL", lambda _: object())
    limit_malloc_arenas()
    monkeypatch.setitem(sys.modules, "ctypes", None)
    limit_malloc_arenas()
    assert "MALLOC_ARENA_MAX" not in os.environ


@pytest.mark.parametrize(
    ("file", "column"),
    [
        ("kubernetes/base/members", 0),
        ("kubernetes/overlays/production/members", 1),
        ("helm/raftos/values", 1),
    ],
)
def test_memory_of_pods_matches_the_sizing_table(file, column):
    root = Path(__file__).parents[2]
    rows = re.findall(r"(?m)^\| memory.*", (root / "docs/limits.md").read_text())
    sizes = ["".join(re.findall(r"(\d+) (.i)B", row)[column]) for row in rows]
    assert re.findall(r"memory: (\w+)", (root / f"deploy/{file}.yaml").read_text())[:2] == sizes
