"""Reads a script's `#SBATCH` lines, which raftos does not interpret."""

from __future__ import annotations

import re
from pathlib import Path

from raftos.common.textinput import warn

EQUIVALENTS = {
    "--count": ("--array", "-a"),
    "--cpu": ("--cpus-per-task", "-c"),
    "--memory": ("--mem", "--mem-per-cpu"),
    "--gpu": ("--gpus", "-G", "--gres", "--gpus-per-node", "--gpus-per-task"),
    "--time-limit": ("--time", "-t"),
    "--name": ("--job-name", "-J"),
    "--after": ("--dependency", "-d"),
    "--label": ("--partition", "-p", "--constraint", "-C"),
    "--node": ("--nodelist", "-w"),
    "--exclude-node": ("--exclude", "-x"),
    "--together": ("--nodes", "-N", "--ntasks", "-n"),
    "--keep-logs": ("--output", "-o", "--error", "-e"),
    "--stop-signal": ("--signal",),
    "--env": ("--export",),
}
"""The options of `sbatch` that each option of `raftos run` replaces."""


def _options(text: str) -> list[str]:
    """Return the options in a script's `#SBATCH` lines, without their values."""
    lines = re.findall(r"(?m)^#SBATCH([ \t][^#\n]*)", text)
    return re.findall(r"\s(--[a-z-]+|-[A-Za-z])", " ".join(lines))


def asks_for_array(text: str) -> bool:
    return any(each == "-a" or each.startswith("--ar") for each in _options(text))  # sbatch takes prefixes.


def warn_of_directives(file: Path, text: str) -> None:
    """Warn that a script's `#SBATCH` lines are ignored, and name the flags that replace them."""
    if used := _options(text):
        pairs = [
            f"{ours} for {each}" for ours, theirs in EQUIVALENTS.items() for each in theirs if each in used
        ]
        advice = f"; use {', '.join(pairs)}" if pairs else ""
        warn(f"{file}: its #SBATCH lines are ignored{advice}")
