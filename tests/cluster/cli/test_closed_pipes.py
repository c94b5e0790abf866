"""With its stdout closed early, a command exits 0 only if it has done all its work, or merely prints."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.harness import closing_reader
from tests.cluster.harness.daemons import running_cluster
from tests.cluster.harness.pipe_stories import STORIES, steps_of
from tests.ports import free_port
from tools.markdown import ROOT

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("project")]

SIZES = {"services": 2}
PRELUDE = r"""
set -e
trap 'for name in b s dev; do raftos dev stop --context $name > /dev/null 2>&1 || true; done' EXIT
has() { raftos -o json "${@:2}" | grep -F -- "$1"; }
lacks() { ! has "$@"; }
field() { raftos -o json "${@:2}" | grep -Po "\"$1\":\"?\K[^\",}]+" | sed -n 1p; }
closed() { python "$READER" "$LINES_READ" broke "$@"; }
report() { echo "FAULT: $1: $2"; }
step() {
    echo "+ $1" >&2
    if [[ $2 != FAILS && $2 != PRINTS ]] && (eval "$2") > /dev/null 2>&1; then
        report "$1" "done before"
    fi
    rm -f broke
    code=0
    eval "closed $1" || code=$?
    if [ $code = 0 ]; then
        if [ -e broke ] && [[ $1 != shell* ]]; then report "$1" "exit 0 without its whole output"; fi
        if [ "$2" = FAILS ]; then report "$1" "exit 0 for a failure"; fi
    elif [ $code != 141 ] && [ "$2" != FAILS ]; then
        report "$1" "exit $code"
    fi
    case "$2" in FAILS | PRINTS) return; esac
    if ! (eval "$2") > /dev/null 2>&1; then
        if [ $code = 0 ]; then report "$1" "exit 0 without its work"; fi
        eval "raftos $1" > /dev/null || true  # The following steps need it.
    fi
}
"""


def bash(cluster, script, **variables):
    with cluster.environment():
        variables |= {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "READER": closing_reader.__file__,
            "ENDPOINT": cluster.members[0].endpoint,
            "EXAMPLES": str(ROOT / "docs/examples"),
            "PORT": str(free_port()),
        }
        return subprocess.run(
            ["bash", "-c", script],
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )


@pytest.mark.parametrize("name", STORIES)
@pytest.mark.parametrize("lines", [1, 0])
def test_exit_0_means_done(tmp_path, name, lines):
    script = [
        shlex.join(["step", command, check]) if check else f"{{ {command}; }} > /dev/null"
        for command, check in steps_of(STORIES[name])
    ]
    with running_cluster(tmp_path, SIZES.get(name, 1)) as cluster:
        cluster.start()
        cluster.wait_registered()
        done = bash(cluster, "\n".join([PRELUDE, *script]), LINES_READ=str(lines))
    assert not done.stdout, done.stdout + done.stderr
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("kv ls", 0),
        ("kv get a", 0),
        ("kv watch a --initial", 0),
        ("events --since 0 --follow", 0),
        ("fs cat /a", 0),
        ("task ls", 0),
        ("status", 0),
        ("status --check", 0),
        ("--help", 0),
        ("kv put --help", 0),
        ("kv watch a --initial -- true", 141),
    ],
)
def test_command_that_only_prints_exits_0_quietly(node, line, code):
    node.cli("kv", "put", "a", "1")
    node.cli("fs", "put", "-", "/a", stdin=b"a\n")
    done = bash(node, f'python "$READER" 0 broke {line}')
    assert done.returncode == code
    assert not done.stderr
