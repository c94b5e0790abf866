"""A cluster as the team how-to sets it up, whose tasks can run `raftos`."""

import os
import shutil
import sys
import sysconfig
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cluster.harness.daemons import running_cluster

ROOT = Path(__file__).parents[3]
SYSTEM_PYTHON = Path(f"/usr/bin/python3.{sys.version_info.minor}")


@contextmanager
def public_installation():
    """Yield a directory with a `raftos` that every user can run.

    The tests' Python and clone may be in a private home directory, and tox makes its environments private.
    """
    if not SYSTEM_PYTHON.exists():
        pytest.skip(f"needs {SYSTEM_PYTHON}")
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        programs, packages = Path(name), Path(name, "packages")
        shutil.copytree(sysconfig.get_path("purelib"), packages, copy_function=_link_or_copy)
        for package in (ROOT / "raftos", ROOT / "cli/raftos_cli"):
            shutil.copytree(package, packages / package.name, copy_function=_link_or_copy)
        (programs / "raftos").write_text(
            f"#!{SYSTEM_PYTHON}\nimport sys; sys.path.insert(0, {str(packages)!r})\n"
            "from raftos_cli.entry import main; raise SystemExit(main())\n"
        )
        for path in (programs, programs / "raftos"):
            path.chmod(0o755)
        yield programs


def _link_or_copy(source, target):
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)


@contextmanager
def team_cluster(folder):
    """Yields the cluster, and a token of the ordinary user ann."""
    with public_installation() as programs, running_cluster(folder, 1) as made:
        env = {"PATH": f"{programs}:{os.defpath}"}
        made.configure(made.members[0], task_user="nobody", task_uid_base=200_000, task_env=env)
        made.start()
        made.wait_registered()
        with made.client() as client:
            assert client.machines.list()[0].labels["cli"] == "yes"
        made.settle()
        for command in ("policy default personal", "secret scope named"):
            assert made.cli(*command.split()).exit_code == 0
        yield (
            made,
            made.cli(
                "token", "create", "--role", "user", "--policy", "personal", "--name", "ann"
            ).stdout.strip(),
        )
