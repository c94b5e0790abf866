"""Builds and runs containers with Debian's buildah and podman, without a registry, daemon or systemd.

The base image is built with `debootstrap`, and is cached between runs because that is the slowest step.
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.deploy.manifests import DEPLOY
from tests.deploy.tools import output, program

ROOT = DEPLOY.parent
IMAGE = "raftos:0.4.0"
PAUSE = "localhost/pause:1"
PACKAGES = {
    "buildah": "buildah",
    "podman": "podman",
    "podman-compose": "podman-compose",
    "runc": "runc",
    "debootstrap": "debootstrap",
    "iptables": "iptables",
    "/usr/lib/podman/netavark": "netavark",
    "/usr/lib/podman/aardvark-dns": "aardvark-dns",
}
SETTINGS = """
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
tmp_dir = "{0}/engine"
lock_type = "file"
[network]
network_backend = "netavark"
network_config_dir = "{0}/networks"
"""
STORE = """
[storage]
driver = "overlay"
graphroot = "{0}/images"
runroot = "{0}/run"
"""
CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")


class Engine:
    """A private podman store in `folder`. `close` deletes its containers, images and volumes."""

    def __init__(self, folder: Path, kept: Path) -> None:
        if os.geteuid() != 0:
            pytest.skip("needs root: containers have networks and file systems of their own")
        self._programs = {name: program(name, package) for name, package in PACKAGES.items()}
        self.folder = folder
        self._kept = kept
        (folder / "containers.conf").write_text(SETTINGS.format(folder))
        (folder / "storage.conf").write_text(STORE.format(folder))
        self._environment = {
            **os.environ,
            "CONTAINERS_CONF": str(folder / "containers.conf"),
            "CONTAINERS_STORAGE_CONF": str(folder / "storage.conf"),
        }

    def run(self, name: str, *arguments: str | Path) -> str:
        """Run a program and return its standard output. Fails the test if the program fails."""
        return output(self._programs[name], *arguments, environment=self._environment)

    def podman(self, *arguments: str | Path) -> str:
        return self.run("podman", *arguments)

    def succeeds(self, *arguments: str) -> bool:
        """Run podman with its output captured, and return whether it succeeded."""
        command = (self._programs["podman"], *arguments)
        return (
            subprocess.run(command, env=self._environment, check=False, capture_output=True).returncode == 0
        )

    def wait(self, *arguments: str, limit_s: float = 60.0) -> None:
        """Retry a podman command until it succeeds, for at most `limit_s`."""
        deadline = time.monotonic() + limit_s
        while not self.succeeds(*arguments):
            assert time.monotonic() < deadline, f"not within {limit_s:g} s: {arguments}"
            time.sleep(0.2)

    def build(self) -> None:
        """Build the raftos image from the Dockerfile, on a locally bootstrapped Debian base."""
        base = self._kept / "debian.tar"
        if not base.exists():
            debian = self.folder / "debian"
            self.run("debootstrap", "--variant=minbase", "bookworm", debian)
            output(
                "tar", "-C", debian, "--exclude=./var/cache/apt/archives/*.deb", "-cf", f"{base}.part", "."
            )
            Path(f"{base}.part").rename(base)
        self.podman("import", "--quiet", base, "base")
        # Use the host's CA certificates, since the package index may be behind a TLS proxy.
        trust = self.folder / "pip"
        trust.mkdir()
        (trust / "ca.pem").write_bytes(CERTIFICATES.read_bytes())
        (trust / "pip.conf").write_text("[global]\ncert = /etc/xdg/pip/ca.pem\n")
        options = ("--isolation=chroot", "--format=docker", "--build-arg=BASE=localhost/base")
        volume = f"--volume={trust}:/etc/xdg/pip:ro"
        self.run("buildah", "build", *options, volume, "-f", DEPLOY / "Dockerfile", "-t", IMAGE, ROOT)

    def save(self, target: Path) -> None:
        """Export the raftos image and a pause image to an archive that containerd can import."""
        draft = self.run("buildah", "from", IMAGE).strip()
        nothing = ("--entrypoint", '["sleep", "infinity"]', "--cmd", "", "--user", "65535:65535")
        self.run("buildah", "config", *nothing, draft)
        self.run("buildah", "commit", "--quiet", "--format=docker", draft, PAUSE)
        self.podman("save", "--quiet", "--multi-image-archive", "--output", target, IMAGE, PAUSE)

    def close(self) -> None:
        self.succeeds("container", "rm", "--all", "--force", "--time=0")
        self.succeeds("system", "reset", "--force")


@contextmanager
def engine(folder: Path, kept: Path) -> Iterator[Engine]:
    made = Engine(folder, kept)
    try:
        made.build()
        yield made
    finally:
        made.close()
