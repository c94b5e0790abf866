"""`raftos status --watch` while real members are killed and restarted."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.harness.daemons import Cluster
from tests.unit.cli.terminal import CTRL_C, RAFTOS, Terminal

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120)]

WATCH = [*RAFTOS, "status", "--watch", "0.2"]
INTERRUPTED = 130


@contextmanager
def watching(cluster: Cluster, *options: str) -> Iterator[subprocess.Popen[str]]:
    """Run `raftos status --watch` with its output piped, and kill it on exit."""
    pipe = subprocess.PIPE
    with (
        cluster.environment(),
        subprocess.Popen([*WATCH, *options], stdout=pipe, stderr=pipe, text=True) as run,
    ):
        try:
            yield run
        finally:
            run.kill()


def until(run: subprocess.Popen[str], holds: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    """Read JSON statuses until one satisfies `holds`, and return it."""
    assert run.stdout is not None
    for line in run.stdout:
        value: dict[str, Any] = json.loads(line)
        if holds(value):
            return value
    pytest.fail("the watch exited")


def states(value: dict[str, Any]) -> list[str]:
    return [node["state"] for node in value["nodes"]]


def test_watch_survives_a_full_outage(cluster: Cluster) -> None:
    """With `-o json` it prints one object per line, and Ctrl-C exits with 130."""
    cluster.settle()
    with watching(cluster, "-o", "json") as run:
        healthy = until(run, lambda value: states(value) == ["alive"] * 3)
        cluster.kill(cluster.members[0])
        until(run, lambda value: states(value).count("alive") == 2)
        cluster.kill(*cluster.members[1:])
        all_down = until(run, lambda value: states(value) == ["unreachable"] * 3)
        cluster.start()
        again = until(run, lambda value: states(value) == ["alive"] * 3 and value["leader"])
        run.send_signal(signal.SIGINT)
        assert run.wait(10) == INTERRUPTED
        assert run.stderr is not None
        assert run.stderr.read().strip() == ""
    assert healthy.keys() == all_down.keys() == again.keys()
    assert {node["endpoint"] for node in all_down["nodes"]} == set(cluster.dev.endpoints)


def test_watch_redraws_in_place_and_restores_the_terminal(cluster: Cluster) -> None:
    """The watch uses the alternate screen, and prints the last status after leaving it."""
    cluster.settle()
    home = {"RAFTOS_HOME": str(cluster.directory / "home")}
    with Terminal(WATCH, home) as terminal:
        terminal.wait_for("alive", 3)
        cluster.kill(*cluster.members)
        seen = terminal.wait_for("unreachable", 3)
        assert "Every 0.2 s" in seen
        assert "Error: " in seen
        assert seen.count("NODE") == 1
        assert "alive" not in seen
        terminal.type(CTRL_C)
        assert terminal.end() == INTERRUPTED
    before, entered, drawn = terminal.raw.partition(b"\x1b[?1049h")
    assert before == b""
    assert entered == b"\x1b[?1049h"
    left = drawn.partition(b"\x1b[?1049l")[2]
    assert left.count(b"unreachable") == 3
    assert b"\x1b[?25h" in drawn


def test_watch_appends_statuses_in_a_pipe(shared: Cluster) -> None:
    """Each status has a timestamp line and no escape sequences. Closing the pipe ends the watch quietly."""
    with watching(shared) as run:
        assert run.stdout is not None
        lines = [next(run.stdout) for _ in range(14)]
        run.stdout.close()
        assert run.wait(10) == 0
        assert run.stderr is not None
        assert run.stderr.read() == ""
    assert [line[:4] for line in lines].count("--- ") == 2
    assert "\x1b" not in "".join(lines)


def test_watch_exits_without_a_credential(shared: Cluster, tmp_path: Path) -> None:
    endpoint = shared.members[0].endpoint
    foreign = {"RAFTOS_HOME": str(tmp_path)}
    with Terminal([*WATCH, "--endpoint", endpoint], foreign) as terminal:
        # With TLS, a missing credential is rejected before any request.
        assert terminal.end() == (2 if shared.members[0].tls else 6)
        assert "Error: " in terminal.seen
        assert terminal.raw.rstrip().startswith(b"\x1b[?1049h")
