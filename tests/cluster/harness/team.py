"""A cluster as the team how-to sets it up, whose tasks can run `raftos`."""

import os
import sys
import sysconfig
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cluster.harness.daemons import running_cluster, wait_until


@contextmanager
def team_cluster(folder):
    """Yields the cluster, and a token of the ordinary user ann."""
    with tempfile.TemporaryDirectory(dir="/tmp") as programs, running_cluster(folder, 1) as made:
        # The tests' own Python may be in a private home directory.
        Path(programs, "raftos").write_text(
            f"#!/usr/bin/python3.{sys.version_info.minor}\n"
            f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"
            "from raftos_cli.entry import main; raise SystemExit(main())\n"
        )
        for path in (Path(programs), Path(programs, "raftos")):
            path.chmod(0o755)
        env = {"PATH": f"{programs}:{os.defpath}"}
        made.configure(made.members[0], task_user="nobody", task_uid_base=200_000, task_env=env)
        made.start()
        with made.client() as client:
            wait_until("the node can run tasks", lambda: any(client.machines.list()))
            if client.machines.list()[0].labels["cli"] != "yes":
                pytest.skip("needs an installation that other users can run")
        made.settle()
        for command in ("policy default personal", "secret scope named"):
            assert made.cli(*command.split()).exit_code == 0
        yield made, made.cli("token", "create", "--role", "user", "--name", "ann").stdout.strip()
