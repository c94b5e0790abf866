"""A soak test of files under mixed faults: `tox -e soak-files` runs it for ten minutes.

    python -m tests.cluster.harness.soak_files --seconds 600 --seed 7

Writers put, read, rename and delete files that share contents, while members are killed, paused, and lose
chunks to flipped bits and deleted directories. Chunks are damaged only after a clean `fs fsck`, so each keeps
at least one good replica. In the end all members must have the same tree, every file an acknowledged content,
and `fs fsck` must be clean. Every second member has a cold tier that demotes after a second. One file is
edited and stored with content-defined chunks.
"""

from __future__ import annotations

import argparse
import random
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from raftos.dev.cluster import Member
from tests.cluster.harness.contents import FileWriters, flip, folder_of, wait_clean
from tests.cluster.harness.daemons import Cluster, running_cluster

MEMBERS = 4
REST_S = 2.0
EDITED_BYTES = 12_000_000
HEAL_S = 180.0
DISK = "/var/tmp"  # noqa: S108 - on a real disk, unlike /tmp on many machines; a fresh folder is made in it


def kill(cluster: Cluster, member: Member, rng: random.Random) -> None:
    """Kill the member with SIGKILL, and restart it after a random delay."""
    cluster.kill(member)
    time.sleep(rng.uniform(0, 3))
    cluster.start(member)


def pause(cluster: Cluster, member: Member, rng: random.Random) -> None:
    """Pause the member with SIGSTOP for a random time."""
    cluster.pause(member)
    time.sleep(rng.uniform(0.5, 4))
    cluster.resume(member)


def rot(cluster: Cluster, member: Member, rng: random.Random) -> None:
    """Flip a bit in some chunks of one disk."""
    wait_clean(cluster, member, HEAL_S)
    files = [file for file in (folder_of(cluster, member) / "chunks").rglob("*") if file.is_file()]
    for file in rng.sample(files, len(files) // 2):
        try:
            flip(file, rng.randrange(file.stat().st_size))
        except FileNotFoundError:
            continue  # It was garbage-collected meanwhile.


def wipe(cluster: Cluster, member: Member, rng: random.Random) -> None:
    """Delete all large chunks of one disk while its member runs."""
    wait_clean(cluster, member, HEAL_S)
    shutil.rmtree(folder_of(cluster, member) / "chunks", ignore_errors=True)


FAULTS: tuple[Callable[[Cluster, Member, random.Random], None], ...] = (kill, kill, pause, rot, wipe)


def soak(cluster: Cluster, seconds: float, seed: int, tell: Callable[[str], None] = lambda _: None) -> int:
    """Inject faults for `seconds` and check that nothing is lost. Returns the count of changes."""
    rng = random.Random(seed)
    cluster.forgive("a chunk on this disk is damaged")
    wait_clean(cluster, cluster.members[0])
    edited = rng.randbytes(EDITED_BYTES)
    until = time.monotonic() + seconds
    with FileWriters(cluster, seed) as writers:
        while time.monotonic() < until:
            writers.progress(5)
            inject, member = rng.choice(FAULTS), rng.choice(cluster.members)
            tell(f"{writers.acknowledged} changes; {inject.__name__} {member.name}")
            at = rng.randrange(len(edited))
            edited = edited[:at] + b"inserted" + edited[at:]
            with cluster.client(timeout_s=HEAL_S) as client:
                client.files.put("/edited", edited)
                inject(cluster, member, rng)
                assert client.files.cat("/edited") == edited
            time.sleep(rng.uniform(0, REST_S))
    cluster.settle()  # Equal state hashes imply equal trees.
    writers.check()
    wait_clean(cluster, cluster.members[0], HEAL_S)
    writers.check()
    return writers.acknowledged


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument("--seed", type=int, default=int(time.time()))
    arguments = parser.parse_args()
    print(f"seed {arguments.seed}", flush=True)
    with (
        tempfile.TemporaryDirectory(prefix="raftos-soak-", dir=DISK) as folder,
        running_cluster(Path(folder), MEMBERS) as cluster,
    ):
        for member in cluster.members[::2]:
            cluster.configure(member, cold_dir=folder, cold_after="1s")
        cluster.start()
        changes = soak(cluster, arguments.seconds, arguments.seed, lambda text: print(text, flush=True))
    print(f"{changes} acknowledged changes, and all of them are there")
    return 0


if __name__ == "__main__":
    sys.exit(main())
