"""Runs the documentation's console blocks and updates their output: `python -m tools.tour [PAGE...]`.

Without arguments it updates all pages.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

from tools import console
from tools.console import Played
from tools.markdown import Block


def render_block(block: Block, played: list[Played]) -> str:
    """Render a console block with the current output of its commands."""
    parts = []
    for one in played:
        lines = [line.rstrip() for line in one.output.splitlines()]
        parts.append("\n".join([f"$ {one.step.command}", *lines]) + "\n")
    return f"```{block.language}\n{''.join(parts)}```"


def play(page: Path) -> None:
    """Run a page's commands and rewrite its output blocks. Exit if a command fails."""
    played: dict[Block, list[Played]] = {}
    with console.temporary_home() as home:
        for one in console.play(page, home):
            if one.code:
                sys.exit(f"{one.block}: $ {one.step.command}\nended with {one.code}\n{one.output}")
            played.setdefault(one.block, []).append(one)
    text = page.read_text(encoding="utf-8")
    for block, steps in played.items():
        text = text.replace(f"```{block.language}\n{block.text}```", render_block(block, steps))
    # This run's temporary home
    text = re.sub(r"/tmp/raftos-docs-\w+", "~/.local/state/raftos", text)  # noqa: S108
    page.write_text(text, encoding="utf-8")


def main() -> None:
    selected = [Path(name).resolve() for name in sys.argv[1:]]
    for page in selected or console.pages():
        play(page)


if __name__ == "__main__":
    main()
