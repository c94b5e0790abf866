"""fsspec's writers that a program leaves open are stored at its exit, or the failure is printed."""

import gzip
import io
import lzma
import subprocess
import sys
import zipfile

import pytest

from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.gateway import environment

pytestmark = pytest.mark.nightly
HOME = "/home/ann"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("unclosed"), 1) as found:
        found.start()
        yield found


@pytest.fixture(scope="module")
def admin(cluster):
    with cluster.client() as client:
        yield client


@pytest.fixture(scope="module")
def stderr_of(cluster, admin):
    token = admin.access.create_token("user", name="ann", policies=["personal"]).token

    def run(script):
        command = [sys.executable, "-c", f"import fsspec; fs = fsspec.filesystem('raftos'){script}"]
        variables = environment(cluster, RAFTOS_TOKEN=token)
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False).stderr

    return run


def test_open_writers_are_stored_whole(admin, stderr_of):
    assert not stderr_of(f"""
import atexit, zipfile
files = [fs.open("{HOME}/a" + each, "w", compression="infer") for each in ("", ".gz")]
for each in ("", ".gz", ".xz"):
    files.append(fsspec.open("raftos://{HOME}/b" + each, "wt", compression="infer").open())
for file in files:
    file.write("text")
atexit.register(lambda: large.write(b"end"))
(large := fs.open("{HOME}/large", "wb")).write(bytes(9_000_000))
(archive := zipfile.ZipFile(fs.open("{HOME}/zip", "wb"), "w")).writestr("member", "text")
""")
    decoders = {"a": bytes, "b": bytes, "a.gz": gzip.decompress, "b.gz": gzip.decompress}
    decoders |= {
        "b.xz": lzma.decompress,
        "zip": lambda data: zipfile.ZipFile(io.BytesIO(data)).read("member"),
    }
    for name, decode in decoders.items():
        assert decode(admin.files.cat(f"{HOME}/{name}")) == b"text"
    assert admin.files.cat(f"{HOME}/large") == bytes(9_000_000) + b"end"


def test_files_that_are_not_stored_are_named(admin, stderr_of):
    stderr = stderr_of(f"""
fs.open("/collected", "w").write("text")
(denied := fs.open("/denied", "w")).write("text")
(unfinished := fs.open("{HOME}/unfinished", "w").__enter__()).write("half")
""")
    for path in ("/collected", "/denied", f"{HOME}/unfinished"):
        assert f"{path!r} was never closed" in stderr
        with pytest.raises(FileNotFoundError):
            admin.files.open(path)
