"""Runs the documentation's console blocks, and compares their output with the documented output.

In a `console` block, a line that starts with `$ ` is a command, and the lines up to the next command are its
stdout and stderr. Numbers and member roles vary between runs, so outputs are compared with numbers and
whitespace normalized and lines sorted.

The command of a `console second terminal` block runs in the background during the blocks that follow. Its
output is what it has printed on stdout by the end of the page.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tools.markdown import ROOT, Block, blocks

CONSOLE = "console"
SECOND_TERMINAL = "console second terminal"
GUIDES = ("howto", "operations", "reference")
"""Directories whose pages assume a running cluster."""
READER = "ada"
"""The sender of chat messages, which would otherwise be the account that runs the page."""
COMMAND_TIMEOUT_S = 60
FOLLOWED_TIMEOUT_S = 20.0
QUIET_S = 1.0


@dataclass(frozen=True)
class Step:
    """One command of a console block, and the output the documentation shows for it."""

    command: str
    shown: str


def steps(block: Block) -> list[Step]:
    found: list[Step] = []
    for part in re.split(r"^\$ ", block.text, flags=re.MULTILINE)[1:]:
        command, _, shown = part.partition("\n")
        while command.endswith("\\"):
            more, _, shown = shown.partition("\n")
            command = f"{command}\n{more}"
        found.append(Step(command, shown))
    return found


@contextmanager
def temporary_home() -> Iterator[Path]:
    """Yield a temporary RAFTOS_HOME, and stop its dev cluster afterwards."""
    with tempfile.TemporaryDirectory(prefix="raftos-docs-") as folder:
        try:
            yield Path(folder)
        finally:
            run("raftos dev stop", Path(folder))


@dataclass(frozen=True)
class Played:
    """The exit code and actual output of a documented step."""

    block: Block
    step: Step
    code: int
    output: str


def pages() -> list[Path]:
    """Return the user pages that have console blocks, the README first."""
    guides = sorted(page for name in GUIDES for page in ROOT.glob(f"docs/{name}/*.md"))
    found = [ROOT / "README.md", ROOT / "docs" / "tutorial.md", *guides]
    return [page for page in found if any(blocks(page, CONSOLE))]


def play(page: Path, home: Path) -> Iterator[Played]:
    """Run the blocks of a page in order; start a cluster first for a guide, or a page that starts none."""
    commands = [step.command for block in blocks(page, CONSOLE) for step in steps(block)]
    has_own_cluster = any(command.startswith("raftos dev start") for command in commands)
    if page.parent.name in GUIDES or not has_own_cluster:
        code, output = run("raftos dev start --detach", home)
        if code:
            raise RuntimeError(output)
    with ExitStack() as terminals:
        background: list[tuple[Block, Step, Follower]] = []
        for block in blocks(page, CONSOLE, SECOND_TERMINAL):
            for step in steps(block):
                if block.language == SECOND_TERMINAL:
                    follower = terminals.enter_context(following(step.command, home))
                    # Wait for its first line, as a reader would, so that it is following by the next step.
                    follower.printed(1)
                    background.append((block, step, follower))
                else:
                    yield Played(block, step, *run(f"export RAFTOS_USER={READER}\n{step.command}", home))
        for block, step, follower in background:
            yield Played(block, step, 0, follower.printed(len(step.shown.splitlines())))


class Follower:
    """The output file of a command that runs in the background."""

    def __init__(self, file: Path) -> None:
        self._file = file

    def printed(self, lines: int) -> str:
        """Return the output once it has `lines` lines and has stopped growing, or after a timeout."""
        deadline = time.monotonic() + FOLLOWED_TIMEOUT_S
        output = self._read()
        since = time.monotonic()
        while (now := time.monotonic()) < deadline:
            if (latest := self._read()) != output:
                output = latest
                since = now
            if len(output.splitlines()) >= lines and now - since >= QUIET_S:
                break
            time.sleep(0.05)
        return output

    def _read(self) -> str:
        return self._file.read_text(encoding="utf-8")


@contextmanager
def following(command: str, home: Path) -> Iterator[Follower]:
    """Run a command in the background for the duration of the block, then send it SIGINT."""
    with tempfile.NamedTemporaryFile(dir=home, prefix="terminal-") as file:
        process = subprocess.Popen(
            ["bash", "-c", f"exec {command}"],
            env=environment(home),
            cwd=home,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=subprocess.DEVNULL,
        )
        try:
            yield Follower(Path(file.name))
        finally:
            process.send_signal(signal.SIGINT)
            process.wait(COMMAND_TIMEOUT_S)


def environment(home: Path) -> dict[str, str]:
    """Return an environment with `raftos` on the PATH, and `home` as its only RAFTOS_ variable."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("RAFTOS_")}
    path = f"{Path(sys.executable).parent}{os.pathsep}{variables.get('PATH', '')}"
    return {**variables, "RAFTOS_HOME": str(home), "PATH": path, "COLUMNS": "110", "NO_COLOR": "1"}


def run(command: str, home: Path) -> tuple[int, str]:
    """Run a shell command, and return its exit code and its combined stdout and stderr."""
    done = subprocess.run(
        ["bash", "-c", command],
        env=environment(home),
        cwd=home,
        check=False,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=COMMAND_TIMEOUT_S,
        text=True,
    )
    return done.returncode, done.stdout


def normalize(output: str) -> list[str]:
    """Return the sorted lines of an output, with numbers, paths and whitespace normalized."""
    text = re.sub(r"(?m)^\[\d+ s\] .*", "", output)  # Only a command on a slow host prints its phases.
    text = re.sub(r"(?m)^The cluster has no leader yet; retrying .*", "", text)  # Only in a slow election.
    text = re.sub(r"~?/\S+", "/PATH", text)
    text = re.sub(r"\d+(\.\d+)?", "0", text)
    lines = (re.sub(r"[\s─━]+", " ", line).strip() for line in text.splitlines())
    return sorted(line for line in lines if line)
