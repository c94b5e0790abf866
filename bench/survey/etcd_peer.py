"""Trials that run etcd's Go client and `etcdctl`, against etcd or against raftos's gateway."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from typing import NamedTuple

from bench.harness.figures import Row
from bench.harness.network import PEERS
from bench.harness.team import ETCD_PREFIX, PASSWORD, USER, TeamEtcd
from bench.survey.lab import Lab
from bench.survey.timing import Stopwatch, Trial, deadline, expect


class Batch(NamedTuple):
    """The arguments of `counted` in `peers/etcd_load.go`, which checks its own results."""

    op: str
    times: int
    in_flight: int = 1
    keys: int = 1_000


class EtcdPeer:
    """Both systems are called at their leader."""

    def __init__(self, lab: Lab, etcd: TeamEtcd) -> None:
        self._lab = lab
        self._endpoint = etcd.endpoints[etcd.leader()]
        status = json.loads(lab.cluster.cli("dev", "status", "-o", "json"))
        gateways = {node["name"]: node["etcd_endpoint"] for node in status["nodes"]}
        self._gateway = gateways[status["leader"]]
        self._program = lab.folder.parent / "etcd_load"
        self.etcdctl = f"etcdctl --endpoints {self._endpoint} --command-timeout 60s"
        self.etcdctl += f" --cacert {etcd.certificate} --user {USER}:{PASSWORD}"

    def trial(self, batch: Batch) -> Trial:
        return lambda watch: self._run(self._endpoint, batch, self._lab.name(), watch)

    def grpc_row(self, what: str, batch: Batch) -> Row:
        return self._lab.row(
            f"{what}, gRPC, against etcd",
            lambda watch: self._run(self._gateway, batch, self._lab.name(), watch),
            self.trial(batch),
        )

    def store_keys(self, count: int, watch: Stopwatch | None = None) -> str:
        """Write keys to etcd under a new prefix, and return it."""
        prefix = f"{self._lab.name()}/"
        self._run(self._endpoint, Batch("load", count), prefix, watch)
        return ETCD_PREFIX + prefix

    def _run(self, endpoint: str, batch: Batch, prefix: str, watch: Stopwatch | None) -> None:
        if not self._program.exists():
            subprocess.run([PEERS / "build.sh", self._program], check=True)
        command = [str(self._program), f"-endpoints={endpoint}", f"-prefix={prefix}", f"-op={batch.op}"]
        command += [f"-count={batch.times}", f"-in-flight={batch.in_flight}", f"-keys={batch.keys}"]
        command.append(f"-login={USER}:{PASSWORD}")
        with (
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process,
            deadline(process),
        ):
            assert process.stdin is not None
            assert process.stdout is not None
            expect(process.stdout.readline(), b"ready\n")
            with watch or nullcontext():
                process.stdin.close()
                expect(process.stdout.readline(), b"done\n")
            expect(process.wait(), 0)


@contextmanager
def etcd_peer(lab: Lab) -> Iterator[EtcdPeer]:
    with closing(TeamEtcd(lab.folder / "etcd")) as etcd:
        etcd.start()
        yield EtcdPeer(lab, etcd)
