"""Dask's workers never get a package of the index in place of one that the client has from elsewhere."""

import subprocess
from importlib import metadata
from pathlib import Path
from zipfile import ZipFile

import pytest

from raftos.client.dask import environment
from raftos.client.jobs.resolver import find_uv
from tests.trees import write

pytestmark = [pytest.mark.usefixtures("project"), pytest.mark.skipif(not find_uv(), reason="needs uv")]

REQUIRES = {"distributed": "", "cryptography": "", "app": "Requires-Dist: patched\n", "patched": ""}


@pytest.fixture
def installed(project, monkeypatch):
    """Put each package into an index, and install it from there. `patched` comes from a directory."""
    Path("index").mkdir()
    for name, requires in REQUIRES.items():
        info = f"{name}-1.dist-info"
        text = f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n{requires}"
        write({f"site/{info}/METADATA": text})
        with ZipFile(f"index/{name}-1-py3-none-any.whl", "w") as wheel:
            wheel.writestr(f"{info}/METADATA", text)
    write({"site/patched-1.dist-info/direct_url.json": '{"url": "file:///src/patched"}'})
    found = list(metadata.distributions(path=[str(Path("site").absolute())]))
    monkeypatch.setattr(metadata, "distributions", lambda: found)


@pytest.mark.parametrize(("packages", "is_locked"), [(None, False), (["app"], False), (["patched"], True)])
def test_local_package_comes_from_the_index_only_if_it_is_named(installed, packages, is_locked):
    write({"env.py": environment.dependency_block(packages)})
    options = ["--script", "env.py", "--no-index", "--find-links", "index", "--no-cache", "--no-config"]
    subprocess.run([find_uv(), "lock", *options], check=True, capture_output=True)
    exported = subprocess.run([find_uv(), "export", *options], check=True, capture_output=True, text=True)
    lines = [line.removesuffix(" \\") for line in exported.stdout.splitlines()]
    assert "distributed==1" in lines
    assert ("patched==1" in lines) is is_locked
