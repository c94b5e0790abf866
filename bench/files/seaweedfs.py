"""S3 through rclone, against SeaweedFS: `tox -e bench -- --only seaweedfs`.

Both keep three copies. SeaweedFS does not sync before it answers, so `sync` is timed with each transfer.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from bench.claims import compare
from bench.files.contents import wait_clean
from bench.harness.figures import Rounds, Row
from bench.harness.raftos_cluster import Raftos
from bench.harness.team import TEAM, TeamRaftos, self_signed

MASTER_PORT = 9333
FILER_PORT = 8888
S3_PORT = 8333
VOLUME_PORTS = (8081, 8082, 8083)
START_S = 60


class Remote:
    """rclone, with one S3 endpoint as the remote `r`."""

    def __init__(self, endpoint: str, key: str, secret: str) -> None:
        self.endpoint = endpoint
        self.key = key
        self.secret = secret
        settings = {
            "TYPE": "s3",
            "PROVIDER": "Other",
            "ENDPOINT": endpoint,
            "ACCESS_KEY_ID": key,
            "SECRET_ACCESS_KEY": secret,
        }
        self._environment = {f"RCLONE_CONFIG_R_{name}": value for name, value in settings.items()}
        self._environment |= {
            "PATH": os.environ["PATH"],
            "RCLONE_CONFIG": os.devnull,
            "RCLONE_NO_CHECK_CERTIFICATE": "true",  # The benchmark's own servers, on loopback.
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def seconds(self, *arguments: str | Path) -> float:
        os.sync()
        began_s = time.perf_counter()
        subprocess.run(
            ["rclone", "-q", "--transfers=32", *arguments], env=self._environment, check=True, timeout=300
        )
        os.sync()
        return time.perf_counter() - began_s

    def wait_writable(self) -> None:
        self.seconds("copy", f"--retries={START_S}", "--retries-sleep=1s", __file__, f"r:{TEAM}")


@contextmanager
def seaweedfs(folder: Path) -> Iterator[Remote]:
    """A master, three volume servers and a filer, on loopback."""
    key = "bench"
    secret = os.urandom(8).hex()
    master = f"-master=127.0.0.1:{MASTER_PORT}"
    identity = {"name": key, "credentials": [{"accessKey": key, "secretKey": secret}], "actions": ["Admin"]}
    folder.mkdir(parents=True)
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    certificate, certificate_key = self_signed(folder)
    servers = {
        MASTER_PORT: "master -mdir=. -peers=none -telemetry=false -defaultReplication=002 "
        "-volumeSizeLimitMB=1000",
        **dict.fromkeys(VOLUME_PORTS, f"volume -dir=. -max=40 {master}"),
        FILER_PORT: f"filer {master} -s3 -s3.port={S3_PORT} -s3.port.iceberg=0 -s3.config=../s3.json "
        f"-s3.cert.file={certificate} -s3.key.file={certificate_key}",
    }
    with ExitStack() as stack:
        log = stack.enter_context((folder / "log").open("wb"))
        for port, words in servers.items():
            (own := folder / str(port)).mkdir()
            command = [
                "weed",
                "-logtostderr",
                *words.split(),
                f"-port={port}",
                "-ip=127.0.0.1",
                "-ip.bind=127.0.0.1",
            ]
            stack.callback(
                stack.enter_context(subprocess.Popen(command, cwd=own, stdout=log, stderr=log)).kill
            )
        yield Remote(f"https://127.0.0.1:{S3_PORT}", key, secret)


def remote_of(ours: Raftos) -> Remote:
    keys = json.loads(ours.cli("token", "show", "--s3", "-o", "json"))
    return Remote(ours.nodes()[0].endpoint, keys["AWS_ACCESS_KEY_ID"], keys["AWS_SECRET_ACCESS_KEY"])


def rows(fresh: Callable[[], Path], rounds: int) -> Iterator[Row]:
    with seaweedfs(fresh()) as peer, closing(TeamRaftos(fresh())) as ours:
        ours.start()
        sides = [("raftos", remote_of(ours)), ("SeaweedFS", peer)]
        for _, remote in sides:
            remote.wait_writable()
        for what, count, size_bytes, amount, unit in (
            ("16 KiB", 1_500, 16_384, 1_500, "/s"),
            ("250 MB", 1, 250_000_000, 250, "MB/s"),
        ):
            found = Rounds()
            for _ in range(rounds):
                (source := fresh() / "source").mkdir(parents=True)
                for number in range(count):
                    (source / str(number)).write_bytes(os.urandom(size_bytes))
                sides.reverse()
                for name, remote in sides:
                    stored = f"r:{TEAM}/{source.parent.name}"
                    found.note(f"{name} put", amount / remote.seconds("copy", source, stored))
                    wait_clean(ours.admin)
                    found.note(f"{name} get", amount / remote.seconds("copy", stored, source.with_name(name)))
                shutil.rmtree(source.parent)
            for verb in ("put", "get"):
                yield compare(
                    f"S3 {verb} of {what}", found.all(f"raftos {verb}"), unit, found.all(f"SeaweedFS {verb}")
                )
