"""Runs the test suites of two etcd clients, etcd3gw and OpenStack's tooz, against raftos.

`tox -e etcd` runs this last. Neither client can log in, so the etcd listener is configured without
authentication.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path

from tests.cluster.harness.daemons import running_cluster

TESTS = ("etcd3gw.tests.test_etcd3gw", "tooz.tests.test_coordination")


def main() -> int:
    files = [spec.origin for name in TESTS if (spec := find_spec(name)) and spec.origin]
    if len(files) != len(TESTS):
        sys.exit("etcd3gw and tooz are not installed: run this by `tox -e etcd`")
    with tempfile.TemporaryDirectory() as folder, running_cluster(Path(folder), 3) as cluster:
        cluster.dev.record.etcd = True
        cluster.dev.assign_ports(None)
        for member in cluster.members:
            cluster.configure(member, etcd_open=True)
        cluster.start()
        cluster.settle()
        port = cluster.followers()[0].etcd_port
        address = f"http://127.0.0.1:{port}"
        variables = {
            "TOOZ_TEST_HTTP_URL": address,
            "TOOZ_TEST_ETCD_PORT": str(port),
            "TOOZ_TEST_URL": f"etcd3+{address}",
        }
        # Run in a separate directory, so that this project's pytest settings do not apply.
        command = [
            sys.executable,
            "-m",
            "pytest",
            "-q",
            "-p",
            "no:cacheprovider",
            "--rootdir",
            folder,
            *files,
        ]
        return subprocess.run(command, check=False, cwd=folder, env=os.environ | variables).returncode


if __name__ == "__main__":
    sys.exit(main())
