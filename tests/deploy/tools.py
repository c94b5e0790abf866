"""Finds and installs the programs that validate the files in `deploy/`.

Debian does not package the Kubernetes programs. `install`, which `tox -e deploy` runs first, fetches them
once from conda-forge with micromamba, into a directory that `program` searches.
"""

from __future__ import annotations

import fcntl
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

HERE = Path(sys.executable).parent
KUBERNETES = Path(__file__).parents[2] / ".tox" / "kubernetes"
PACKAGES = ("kubernetes-server=1.34", "kubernetes-client=1.34", "kubernetes-helm", "coredns", "etcd")


def program(name: str, package: str = "") -> str:
    """Return a program's path, or skip the test with a hint on how to install it."""
    for path in (str(HERE), str(KUBERNETES / "bin"), None):
        if found := shutil.which(name, path=path):
            return found
    pytest.skip(
        f"needs {name}: {f'apt-get install {package}' if package else 'micromamba, and tox -e deploy'}"
    )


def output(*command: str | Path, environment: Mapping[str, str] | None = None) -> str:
    """Run a command and return its standard output. Fails the test if the command fails."""
    done = subprocess.run(command, check=False, capture_output=True, text=True, env=environment)
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
    return done.stdout


@contextmanager
def locked(cached: Path) -> Iterator[None]:
    """Lock an entry of a cache, so that only one of the nightly parts that run at once creates it."""
    cached.parent.mkdir(parents=True, exist_ok=True)
    with cached.with_name(f".{cached.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def install(prefix: Path = KUBERNETES, packages: Sequence[str] = PACKAGES) -> None:
    """Install the Kubernetes programs unless they are present. Does nothing without micromamba."""
    if not (micromamba := shutil.which("micromamba")):
        return
    with locked(prefix):
        if prefix.exists():
            return
        draft = prefix.with_suffix(".part")
        shutil.rmtree(draft, ignore_errors=True)
        create = (micromamba, "create", "--yes", "--quiet", "--prefix", draft, "--channel", "conda-forge")
        subprocess.run((*create, *packages), check=True, stdout=subprocess.DEVNULL)
        draft.rename(prefix)


def install_helm_3() -> Path:
    """Install Helm 3 beside the current Helm, and return its path."""
    prefix = KUBERNETES.with_name("helm3")
    install(prefix, ["kubernetes-helm=3"])
    return prefix / "bin" / "helm"


if __name__ == "__main__":
    install()
