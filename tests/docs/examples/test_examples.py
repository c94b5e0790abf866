"""The examples of the guides and of `--help` succeed in Bash, on a disposable host with only loopback."""

# ruff: noqa: S108 - the host has its own /tmp.

import compileall
import subprocess
import sys
from pathlib import Path

import pytest

from tests import daemon_logs
from tests.cluster.harness.agents import needs_root
from tests.docs.examples.catalog import EXAMPLES, GROUPS, HERE, Group
from tools.markdown import ROOT

pytestmark = [pytest.mark.nightly, pytest.mark.root, pytest.mark.timeout(900), needs_root]
NAMESPACES = ["--mount", "--net", "--uts", "--ipc"]
ENVIRONMENT = {
    "PATH": f"/tmp/bin:{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/tmp/home",
    "RAFTOS_HOME": "/tmp/home/raftos",
    "LANG": "C.UTF-8",
    "AWS_EC2_METADATA_DISABLED": "true",
    "CLONE": str(ROOT),
    "PASSWORD": "correct horse battery",
}
TIMEOUT_S = 120


@pytest.fixture(scope="module", autouse=True)
def bytecode():
    """The clone is read-only on the host, so each command would otherwise compile its modules again."""
    for package in ("raftos", "cli"):
        compileall.compile_dir(ROOT / package, quiet=1)


@pytest.fixture
def run(tmp_path):
    """A function that runs a script on a new host, and returns a report if it fails."""
    build = ["bash", "-e", HERE / "sandbox.sh", tmp_path, ROOT, sys.prefix, sys.base_prefix]
    with subprocess.Popen(
        ["unshare", *NAMESPACES, "--pid", "--kill-child", *build],
        env=ENVIRONMENT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    ) as host:  # fmt: skip
        assert host.stdout.readline() == "ready\n"
        enter = [
            "nsenter",
            f"--target={host.pid}",
            *NAMESPACES,
            f"--pid=/proc/{host.pid}/ns/pid_for_children",
        ]
        # The output goes to a file, because daemons would keep a pipe open.
        shell = f"""cd ~/work; rm -f /tmp/output
            timeout -v -k 5 {TIMEOUT_S} bash -c "$0" &>> /tmp/output || {{ tail /tmp/output; false; }}"""

        def run_script(script):
            done = subprocess.run(
                [*enter, "bash", "-c", shell, f"source $CLONE/tests/docs/examples/prelude.sh\n{script}"],
                env=ENVIRONMENT, stdin=subprocess.DEVNULL, capture_output=True, errors="replace",
                check=False, start_new_session=True,
            )  # fmt: skip
            return f"$ {script}\n{done.stdout}{done.stderr}" if done.returncode else ""

        yield run_script
        daemon_logs.read_folder(f"/proc/{host.pid}/root/tmp/home/raftos")


@pytest.mark.parametrize("name", [name for name in EXAMPLES if any(map(GROUPS[name].runs, EXAMPLES[name]))])
def test_examples_succeed(run, name):
    group = GROUPS[name]
    start = f"raftos dev start --detach --port 4001 {group.cluster}" if group.cluster else ""
    failures = run(f"{start}\n{group.setup}") or "".join(
        run(group.script(example)) for example in EXAMPLES[name] if group.runs(example)
    )
    if failures:
        pytest.fail(failures, pytrace=False)


def test_host_is_isolated(run, tmp_path):
    assert not run(f"files {tmp_path}/written; test $(ip -o link | wc -l) = 1; test ! -w $CLONE")
    assert not run("test $(findmnt -no FSTYPE --target /etc) = overlay")
    assert not (tmp_path / "written").exists()


@pytest.mark.parametrize("example", ["false\ntrue", "false | cat", "false && true", "echo endless"])
def test_failure_is_noticed(run, example):
    assert run(Group(until={"endless": "true"}, after={".": "true"}).script(example))
