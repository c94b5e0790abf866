"""`raftos completion`: prints the tab-completion script for a shell."""

from __future__ import annotations

import click

from raftos_cli.common.base import Command, Invocation, pass_invocation
from raftos_cli.common.completion import SHELLS, script


@click.command(
    "completion",
    cls=Command,
    examples="""
        eval "$(raftos completion bash)"     add to ~/.bashrc
        eval "$(raftos completion zsh)"      add to ~/.zshrc, after compinit
        raftos completion fish | source      add to ~/.config/fish/config.fish
    """,
)
@click.argument("shell", type=click.Choice(SHELLS))
@pass_invocation
def completion(run: Invocation, shell: str) -> None:
    """Print the completion script for bash, zsh or fish.

    Add the line below to your shell's startup file. Tab then completes commands, options and names such as
    keys, nodes and contexts.
    """
    text = script(shell)
    run.output.data({"shell": shell, "script": text}, lambda: text.rstrip("\n"))
