"""Runs the tests that are too slow for `tox`, in named parts: `tox -e nightly` runs all of them.

    tox -e nightly -- --list            list the parts and their contents
    tox -e nightly -- faults networks   run these two parts
    tox -e nightly -- --due             run this commit's part; each commit rotates to the next

A test marked `nightly` belongs to the part that lists its file, or else to `daemons`. Each part should take
at most ten minutes on two cores, so that CI can run one after every `tox`. A part that takes longer is
reported, and should be split.
"""

from __future__ import annotations

import argparse
import math
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[1]
BUDGET_S = 600
REST = "daemons"
TESTS = ("pytest", "-m", "nightly", "--no-loadscope-reorder")


@dataclass(frozen=True)
class Part:
    """One part: its test paths, the modules to run afterwards, and the Debian packages that it needs.

    Each worker has an isolated network (`conftest.py`), so parts that download anything use `workers=0`.
    """

    about: str
    paths: tuple[str, ...] = ()
    modules: tuple[tuple[str, ...], ...] = ()
    packages: tuple[str, ...] = ()
    workers: int = 2
    distribution: str = "loadfile"
    """How xdist spreads the tests: by file, or `load` for each test."""


CONTAINERS = (
    "aardvark-dns",
    "buildah",
    "debootstrap",
    "iptables",
    "netavark",
    "podman",
    "podman-compose",
    "runc",
)
KUBERNETES = (
    *CONTAINERS,
    "containerd",
    "containernetworking-plugins",
    "curl",
    "iproute2",
    "nftables",
    "openssl",
)
PARTS = {
    REST: Part(
        "clusters of real daemons, and every nightly test that no other part names",
        # Only the s3 environment has s3fs, which needs its own version of botocore.
        modules=(("tox", "run", "-e", "s3", "--", "tests/cluster/files/test_s3.py", "-k", "s3fs"),),
        packages=("rclone", "restic", "s3cmd"),
    ),
    "data": Part("events, chat, locks, beacons and the ledger on real daemons", ("tests/cluster/data",)),
    "disks": Part("full, corrupt and encrypted disks, and the state's quota", ("tests/cluster/disks",)),
    "mount": Part(
        "the mount under git, SQLite, vim, tar and random operations, while members are killed",
        ("tests/cluster/files/test_mount.py", "tests/cluster/files/test_mount_workloads.py"),
        packages=("fuse3", "git", "vim"),
    ),
    "team": Part(
        "two users on the cluster of the team how-to",
        ("tests/cluster/security/test_team.py", "tests/cluster/compute/test_trigger_reports.py"),
        packages=("python3", "tmux"),
    ),
    "backup": Part(
        "backup and restore, and a job on Python's standard library from start to end",
        ("tests/cluster/backup/test_backup.py", "tests/cluster/compute/test_stdlib_job.py"),
        packages=("curl",),
    ),
    "restore": Part(
        "restores, and recovery from a lost quorum",
        (
            "tests/cluster/backup/test_restore.py",
            "tests/cluster/backup/test_disaster_recovery.py",
            "tests/damage/test_backups.py",
        ),
    ),
    "jobs": Part(
        "`raftos run` and flows, also on isolated nodes and while a node is killed",
        ("tests/cluster/compute/test_jobs.py", "tests/cluster/compute/test_flows.py"),
        packages=("python3",),
    ),
    "checkpoints": Part(
        "checkpoints while nodes are killed, and flows that repeat only what changed",
        ("tests/cluster/compute/test_checkpoints.py", "tests/cluster/compute/test_flow_reuse.py"),
        packages=("python3",),
    ),
    "bundled": Part(
        "projects, the bundled jobs, torchrun and OTLP export, with their libraries",
        modules=(("tox", "run", "-e", "jobs", "--", "-k", "not test_dask.py"),),
        packages=("libgomp1", "openssl", "python3"),
    ),
    "dask": Part(
        "`client.dask` under scikit-learn and a dataframe while a node is killed, and its lease",
        modules=(("tox", "run", "-e", "jobs", "--", "-k", "test_dask.py"),),
    ),
    "portable": Part(
        "the client under Wine, its types for macOS and Windows, and `fs sync` compared with rsync",
        ("tests/portable", "tests/cluster/files/test_rsync.py"),
        packages=("binutils", "git", "rsync", "wine", "wine64"),
        workers=0,
    ),
    "compat": Part("released versions, built from git history, with this one", ("tests/compat",)),
    "programs": Part(
        "the SDKs and examples of released versions against this one, and the reverse",
        ("tests/compat/test_released_programs.py",),
        distribution="load",
    ),
    "kills": Part(
        "members that are killed, paused or too few, one after another or all at once",
        (
            "tests/cluster/consensus/test_failover.py",
            "tests/cluster/consensus/test_handover.py",
            "tests/cluster/consensus/test_kill.py",
            "tests/cluster/consensus/test_lost_data.py",
            "tests/cluster/consensus/test_no_quorum.py",
            "tests/cluster/consensus/test_pause.py",
        ),
    ),
    "damage": Part(
        "500 kinds of damage to a member's state, journal and snapshots",
        ("tests/damage",),
        distribution="load",
    ),
    "chunks": Part(
        "500 kinds of damage to small and large chunks", ("tests/damage/test_chunks.py",), distribution="load"
    ),
    "space": Part(
        "small disks, purging and compaction",
        (
            "tests/cluster/disks/test_compaction.py",
            "tests/cluster/files/test_file_space.py",
            "tests/cluster/disks/test_small_disks.py",
        ),
    ),
    "services": Part(
        "services through updates, outages and load", ("tests/cluster/services/test_services.py",)
    ),
    "volumes": Part(
        "volumes, secret files and outages on real nodes, and the shop example with its databases",
        ("tests/cluster/services/test_shop.py", "tests/cluster/services/test_volumes.py"),
        packages=("haproxy", "libnss-wrapper", "openssl", "postgresql", "python3", "redis-server"),
        workers=0,  # Django and Celery are installed from the package index.
    ),
    "triggers": Part(
        "triggers through leader kills, `raftos apply`, and fair share",
        ("tests/cluster/compute/test_triggers.py", "tests/cluster/compute/test_fair_share.py"),
    ),
    "sessions": Part(
        "sessions with their limits, apps and SSH, and containers",
        (
            "tests/cluster/compute/test_sessions.py",
            "tests/cluster/compute/test_session_access.py",
            "tests/cluster/compute/test_session_apps.py",
            "tests/cluster/compute/test_containers.py",
        ),
        packages=(
            "busybox-static",
            "chromium",
            "git",
            "libnss-wrapper",
            "netavark",
            "novnc",
            "openssh-client",
            "openssh-server",
            "podman",
            "python3",
            "rsync",
            "runc",
            "tigervnc-standalone-server",
            "tigervnc-tools",
            "tmux",
            "xterm",
        ),
        workers=0,  # JupyterLab is installed from the package index.
    ),
    "discovery": Part(
        "services with dig, HAProxy, Prometheus and Redis, mutual TLS, and ACME",
        (
            "tests/cluster/services/test_discovery.py",
            "tests/cluster/services/test_gateway_certificates.py",
            "tests/cluster/services/test_gateway_haproxy.py",
            "tests/cluster/services/test_mutual_tls.py",
        ),
        packages=(
            "bind9-dnsutils",
            "curl",
            "haproxy",
            "lego",
            "pebble",
            "openssl",
            "prometheus",
            "python3",
            "redis-server",
        ),
    ),
    "freezes": Part(
        "task leases through 30 freezes of the leader", ("tests/cluster/compute/test_freezes.py",)
    ),
    "endurance": Part(
        "resource leaks under a long mixed load: `tox -e endurance` at half scale",
        modules=(("tests.endurance", "--scale", "0.5"),),
    ),
    "faults": Part(
        "processes, disks and clocks that fail under load, in short and in long sequences",
        (
            "tests/cluster/disks/test_bad_disks.py",
            "tests/cluster/consensus/test_changes.py",
            "tests/cluster/consensus/test_clocks.py",
            "tests/cluster/consensus/test_faults.py",
        ),
        packages=("gcc", "libc6-dev"),
    ),
    "networks": Part(
        "network partitions, and slow, throttled or broken connections",
        ("tests/cluster/consensus/test_lines.py", "tests/network"),
        packages=("iproute2", "nftables"),
    ),
    "etcd": Part(
        "the etcd gateway compared with etcd, under etcdctl, and under faults",
        ("tests/etcd",),
        packages=("etcd-client", "etcd-server", "openssl"),
    ),
    "pods": Part(
        "members under a StatefulSet, whatever Kubernetes does to their pods and volumes",
        ("tests/deploy/test_pods.py",),
    ),
    "kubernetes": Part(
        "docs/operations/ followed in Kubernetes itself, on three machines of our own",
        ("tests/deploy/test_kubernetes.py",),
        packages=KUBERNETES,
        workers=0,
    ),
    "store": Part(
        "Kubernetes with raftos in place of etcd, while the leader is killed, frozen and partitioned",
        ("tests/deploy/test_store.py",),
        packages=(*KUBERNETES, "busybox-static"),
        workers=0,
    ),
    "helm": Part(
        "one `helm install`, then the first example of each how-to, a backup to S3 and a restore",
        ("tests/deploy/test_helm.py",),
        packages=(*KUBERNETES, "awscli", "bind9-dnsutils", "fuse3"),
        workers=0,
    ),
    "rollout": Part(
        "an upgrade from the released chart and image, restarts, volume growth and a reinstallation",
        ("tests/deploy/test_helm_upgrade.py",),
        packages=KUBERNETES,
        workers=0,
    ),
    "systemd": Part(
        "restarts, containers and OOM kills under the systemd units and cgroup v2, in QEMU",
        ("tests/deploy/test_systemd.py",),
        # The test downloads and unpacks the kernel, BusyBox, crun and an image itself.
        packages=("libnss-wrapper", "podman", "python3", "qemu-system-x86", "systemd", "tmux"),
        workers=0,
    ),
    "simulator": Part(
        "the simulation's own tests, named seeds, 200 seeds that are always the same; links on asyncio",
        ("tests/unit/consensus",),
        (("tests.simulation", "--seeds", "200"),),
    ),
    "seeds": Part(
        "500 new random seeds of the simulation",
        modules=(("tests.simulation", "--seeds", "500", "--fresh"),),
    ),
    "terminal": Part(
        "shells, the terminal chat, and what the documentation shows of a terminal",
        ("tests/cluster/data/test_chattui.py", "tests/docs", "tests/unit/cli"),
        packages=("fish", "zsh"),
    ),
    "browser": Part(
        "the dashboard and the API's page in Chromium, and finding problems with them and the CLI",
        ("tests/web",),
        packages=("chromium", "fonts-dejavu-core"),
    ),
    "deploy": Part(
        "the image, a cluster of containers, systemd's, Prometheus' and Kubernetes' view of `deploy/`",
        ("tests/deploy",),
        # Only the deploy environment has the manifest validators.
        (
            (
                "tox",
                "run",
                "-e",
                "deploy",
                "--",
                "tests/deploy/test_manifests.py",
                "tests/deploy/test_chart.py",
            ),
        ),
        packages=(*CONTAINERS, "iproute2", "prometheus", "systemd"),
        workers=0,
    ),
    "roles": Part(
        "the API fuzzed against its OpenAPI description, with each role",
        # Only the security environment has schemathesis.
        modules=(
            ("tox", "run", "-e", "security", "--", "-n", "2", "tests/unit/security/test_schemathesis.py"),
        ),
    ),
    "install": Part(
        "the README's command, pipx and uv, and TLS clusters on conda-forge's newest Python",
        ("tests/install",),
        packages=("gcc", "libc6-dev"),
        workers=0,
    ),
    "newest": Part(
        "the unit tests on conda-forge's newest Python",
        modules=(("tests.install.conda",), ("tox", "run", "-e", "conda", "--")),
        packages=("gcc", "libc6-dev"),
    ),
    "pythons": Part(
        "the unit tests on Python 3.12 and 3.13, and the documentation as pages",
        # One command each, so that they share the part's time limit.
        modules=tuple(("tox", "run", "-e", name, "--") for name in ("site", "py312", "py313")),
    ),
}


def main() -> int:
    arguments = _parser().parse_args()
    if unknown := set(arguments.parts) - PARTS.keys():
        sys.exit(f"there is no part {', '.join(sorted(unknown))}; there are {', '.join(PARTS)}")
    names = [due()] if arguments.due else arguments.parts or list(PARTS)
    if arguments.list:
        print(*(f"{name:<10} {PARTS[name].about}" for name in names), sep="\n")
        return 0
    if arguments.packages:
        print(*(package for name in names for package in PARTS[name].packages))
        return 0
    ended = [run(name, arguments.seconds) for name in names]
    print("", *(summary for summary, _ in ended), sep="\n")
    return 0 if all(is_green for _, is_green in ended) else 1


def due() -> str:
    """Return the part to run for this commit, chosen round-robin by the commit count."""
    counted = subprocess.run(
        ["git", "rev-list", "--count", "HEAD"], cwd=ROOT, check=False, capture_output=True, text=True
    )
    return list(PARTS)[int(counted.stdout or 0) % len(PARTS)]


def run(name: str, seconds: float) -> tuple[str, bool]:
    """Run all commands of one part, even after a failure. Returns a summary line and whether all passed."""
    print(f"\n{name}: {PARTS[name].about}", flush=True)
    began, is_green = time.monotonic(), True
    for command in commands(name):
        left_s = max(0.0, began + seconds - time.monotonic())
        done = subprocess.run(
            [sys.executable, "-m", *command, "--seconds", f"{left_s:.0f}"], cwd=ROOT, check=False
        )
        is_green = is_green and done.returncode == 0
    took_s = time.monotonic() - began
    too_long = f", which is more than {BUDGET_S} s: divide it" if took_s > BUDGET_S else ""
    return f"{name}: {'green' if is_green else 'RED'} after {took_s:.0f} s{too_long}", is_green


def commands(name: str) -> list[tuple[str, ...]]:
    """Return a part's commands as arguments for `python -m`, with pytest first."""
    part = PARTS[name]
    paths = ("tests",) if name == REST else part.paths
    others = [path for other in PARTS.values() if other is not part for path in other.paths]
    elsewhere = [path for path in others if any(path.startswith(f"{folder}/") for folder in paths)]
    tests = (
        *TESTS,
        "--dist",
        part.distribution,
        "-n",
        str(part.workers),
        *paths,
        *(f"--ignore={path}" for path in elsewhere),
    )
    return [*([tests] if paths else []), *part.modules]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="tox -e nightly --", description=__doc__.splitlines()[0])
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; all if none is named")
    parser.add_argument("--due", action="store_true", help="run the part assigned to this commit")
    parser.add_argument(
        "--seconds",
        type=float,
        default=math.inf,
        help="start no more tests in a part after this many seconds",
    )
    parser.add_argument("--list", action="store_true", help="list the parts and exit")
    parser.add_argument("--packages", action="store_true", help="list the required Debian packages and exit")
    return parser


if __name__ == "__main__":
    sys.exit(main())
