"""Follows a recipe of the manual block by block, on a terminal, and answers its prompts."""

import os
import pty
import re
import select
import signal
import subprocess
import time
from contextlib import suppress

from tools.markdown import ROOT, blocks

ANSWERS = {r"(?i)(password|confirmation)[^\n]*: ?$": "correct horse battery", r"your cluster\?.*\]:? ?$": "y"}
TIMEOUT_S = 900


def recipe_blocks(page, title, root=ROOT):
    """The texts of the code blocks in a page's section, in order."""
    file = root / "docs" / "operations" / page
    lines = file.read_text().splitlines()
    start = lines.index(f"## {title}")
    end = next(at for at, line in enumerate(lines) if at > start and line.startswith("## "))
    return [block.text for block in blocks(file, "sh", "yaml", "output") if start < block.line < end]


def upgrade_block(marker):
    """Return the one code block of the upgrade pages that contains `marker`."""
    pages = (ROOT / "docs/operations/upgrade.md", ROOT / "docs/reference/older-versions.md")
    [text] = [each.text for page in pages for each in blocks(page, "sh") if marker in each.text]
    return text


def upgrade_of_one_host():
    return upgrade_block("pip install") + upgrade_block("systemctl restart")


def on_terminal(command, **options):
    """Run a command, which must succeed, and return what the terminal showed."""
    ours, theirs = pty.openpty()
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
    shown, answered, deadline = "", 0, time.monotonic() + TIMEOUT_S
    with subprocess.Popen(["setsid", "--ctty", *command], **streams, **options) as process:
        os.close(theirs)
        try:
            with suppress(OSError):  # Reading fails once the command has exited.
                while select.select([ours], [], [], max(0, deadline - time.monotonic()))[0]:
                    shown += os.read(ours, 65_536).decode(errors="replace").replace("\r", "")
                    assert time.monotonic() < deadline, shown[-5_000:]
                    for prompt, answer in ANSWERS.items():
                        if re.search(prompt, shown[answered:]):
                            time.sleep(1)  # A hidden prompt discards what was typed before it is ready.
                            os.write(ours, f"{answer}\n".encode())
                            answered = len(shown)
            assert process.wait(10) == 0, command
        finally:
            print(shown)
            os.close(ours)
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
    return shown
