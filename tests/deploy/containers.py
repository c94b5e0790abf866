"""Builds and runs containers with Debian's buildah and podman, without a registry, daemon or systemd.

The base image is built with `debootstrap`. It is cached between runs, and so is each image until its sources
change.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests import daemon_logs
from tests.deploy.manifests import DEPLOY
from tests.deploy.tools import locked, output, program

ROOT = DEPLOY.parent
IMAGE = "raftos:0.13.0"
REGISTRY = "registry.example/raftos"
LAST_RELEASE = "0.12.0"
RELEASES = {"0.3.0": "69f7414", "0.9.0": "dc556d9", LAST_RELEASE: "235aa7d1"}
SOURCES = (
    "LICENSE",
    "README.md",
    "cli",
    "deploy/Dockerfile",
    "deploy/healthy.py",
    "pyproject.toml",
    "raftos",
    "requirements/dev.txt",
)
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
        self.environment = {
            **os.environ,
            "CONTAINERS_CONF": str(folder / "containers.conf"),
            "CONTAINERS_STORAGE_CONF": str(folder / "storage.conf"),
        }

    def run(self, name: str, *arguments: str | Path) -> str:
        """Run a program and return its standard output. Fails the test if the program fails."""
        return output(self._programs[name], *arguments, environment=self.environment)

    def podman(self, *arguments: str | Path) -> str:
        return self.run("podman", *arguments)

    def shell(self, script: str) -> str:
        """Run a shell script in which `podman` uses this store. Every command must succeed."""
        return output("sh", "-euc", script, environment=self.environment)

    def succeeds(self, *arguments: str) -> bool:
        """Run podman with its output captured, and return whether it succeeded."""
        command = (self._programs["podman"], *arguments)
        return subprocess.run(command, env=self.environment, check=False, capture_output=True).returncode == 0

    def wait(self, *arguments: str, limit_s: float = 180.0) -> None:
        """Retry a podman command until it succeeds, for at most `limit_s`."""
        deadline = time.monotonic() + limit_s
        while not self.succeeds(*arguments):
            assert time.monotonic() < deadline, f"not within {limit_s:g} s: {arguments}"
            time.sleep(0.2)

    def build(self, source: Path = ROOT, image: str = IMAGE) -> None:
        """Build an image with the Dockerfile of a source tree, unless the cache has it for these sources."""
        version = image.rpartition(":")[2]
        cached = self._kept / f"{version}-{_digest(source)}.tar"
        with locked(self._kept / version):
            if cached.exists():
                self.podman("load", "--quiet", "--input", cached)
                return
            self.import_base()
            self.build_file(
                source / "deploy" / "Dockerfile", source, image, "--build-arg=BASE=localhost/base"
            )
            for outdated in self._kept.glob(f"{version}-*"):
                outdated.unlink()
            self.podman("save", "--quiet", "--output", f"{cached}.part", image)
            Path(f"{cached}.part").rename(cached)

    def build_release(self, version: str) -> str:
        """Build the image of one of `RELEASES` from the git history, and return its name."""
        source, image = self.folder / RELEASES[version], f"{REGISTRY}:{version}"
        source.mkdir()
        output("git", "-C", ROOT, "archive", f"--output={source}.tar", RELEASES[version], *SOURCES)
        output("tar", "-C", source, "-xf", f"{source}.tar")
        self.build(source, image)
        return image

    def build_file(self, dockerfile: Path, context: Path, image: str, *options: str) -> None:
        options = ("--format=docker", *self.build_options(), *options)
        self.run("buildah", "build", *options, "-f", dockerfile, "-t", image, context)

    def build_options(self) -> tuple[str, ...]:
        # Use the host's CA certificates, since the package index may be behind a TLS proxy.
        trust = self.folder / "trust"
        trust.mkdir(exist_ok=True)
        (trust / "ca.pem").write_bytes(CERTIFICATES.read_bytes())
        (trust / "pip.conf").write_text("[global]\ncert = /etc/xdg/pip/ca.pem\n")
        return "--isolation=chroot", f"--volume={trust}:/etc/xdg/pip:ro"

    def import_base(self) -> None:
        self.podman("import", "--quiet", debian_archive(self.folder, self._kept), "base")

    def pin_gateway(self, network: str) -> None:
        """Create a network whose bridge keeps its MAC address, and a container that keeps the bridge.

        netavark 1.4 sets none, so the bridge takes the lowest address of its ports. That changes when a
        container starts or stops, and the others then cannot reach their name server until their ARP entries
        expire.
        """
        if not self.succeeds("network", "exists", network):
            self.podman("network", "create", network)
        self.podman(
            "run",
            "--detach",
            f"--network={network}",
            "--stop-signal=KILL",
            "--entrypoint=sleep",
            IMAGE,
            "infinity",
        )
        bridge = self.podman("network", "inspect", "--format={{.NetworkInterface}}", network).strip()
        output("ip", "link", "set", bridge, "address", "02:00:00:00:00:02")

    def unpacked_bytes(self) -> int:
        """The total size of the image's uncompressed layers."""
        return int(self.podman("image", "inspect", "--format={{.Size}}", IMAGE))

    def extract(self, path: str, folder: Path) -> None:
        """Copy a file out of the image."""
        container = self.podman("create", "--network=none", IMAGE).strip()
        self.podman("cp", f"{container}:{path}", folder)

    def save(self, target: Path, *more: str) -> None:
        """Export the raftos image, a pause image and `more` to an archive that containerd can import."""
        draft = self.run("buildah", "from", IMAGE).strip()
        nothing = ("--entrypoint", '["sleep", "infinity"]', "--cmd", "", "--user", "65535:65535")
        self.run("buildah", "config", *nothing, draft)
        self.run("buildah", "commit", "--quiet", "--format=docker", draft, PAUSE)
        self.podman("save", "--quiet", "--multi-image-archive", "--output", target, IMAGE, PAUSE, *more)

    def read_logs(self, *command: str) -> None:
        """Have the output of a podman command checked as a daemon's log."""
        done = subprocess.run(["podman", *command], env=self.environment, capture_output=True, check=False)
        daemon_logs.read_text(" ".join(command), (done.stdout + done.stderr).decode(errors="replace"))

    def close(self) -> None:
        for name in self.podman("ps", "--all", "--format={{.Names}}").split():
            self.read_logs("logs", name)
        self.succeeds("container", "rm", "--all", "--force", "--time=0")
        self.succeeds("system", "reset", "--force")


def debian_archive(folder: Path, kept: Path) -> Path:
    """Return the archive of a minimal Debian in `kept`. If it is missing, build it in `folder`."""
    base = kept / "debian.tar"
    with locked(base):
        if not base.exists():
            debian = folder / "debian"
            output(program("debootstrap", "debootstrap"), "--variant=minbase", "bookworm", debian)
            output(
                "tar", "-C", debian, "--exclude=./var/cache/apt/archives/*.deb", "-cf", f"{base}.part", "."
            )
            Path(f"{base}.part").rename(base)
    return base


def _digest(source: Path) -> str:
    digest = hashlib.sha256()
    for file in sorted(file for name in SOURCES for file in (source / name, *(source / name).rglob("*"))):
        if file.is_file() and "__pycache__" not in file.parts:
            digest.update(f"{file.relative_to(source)}\0".encode() + file.read_bytes())
    return digest.hexdigest()[:16]


@contextmanager
def engine(folder: Path, kept: Path) -> Iterator[Engine]:
    made = Engine(folder, kept)
    try:
        made.build()
        yield made
    finally:
        made.close()
