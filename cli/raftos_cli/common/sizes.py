"""Parsing and formatting of byte sizes and counts, and a progress bar for transfers."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from raftos.common.wording import first_names
from raftos_cli.common.base import Parsed, parsers

Progress = Callable[[int, int], None]


def readable_size(size_bytes: int) -> str:
    """Format a size in binary units, such as `4.0 MiB`."""
    size = float(size_bytes)
    unit = "bytes"
    for larger in ("KiB", "MiB", "GiB", "TiB"):
        if size < 1024:
            break
        size = size / 1024
        unit = larger
    return f"{size:.0f} {unit}" if unit == "bytes" else f"{size:.1f} {unit}"


def amount_text(resource: str, amount: int) -> str:
    """Format an amount in the units of a task's `needs`, such as `0.5 cores` or `4.0 MiB memory`."""
    if resource == "cpu":
        return "1 core" if amount == 1000 else f"{amount / 1000:g} cores"
    return f"{readable_size(amount) if resource == 'memory' else amount} {resource}"


def counted(number: int, thing: str) -> str:
    """Format a count with its noun, such as `1 file` or `2 files`."""
    return f"{number} {thing}" if number == 1 else f"{number} {thing}s"


def natural_order(name: str) -> str:
    """Return a sort key that puts `x2` before `x10`."""
    return re.sub("[0-9]+", lambda number: number[0].zfill(20), name)


def listed(names: Iterable[str], limit: int = 7) -> str:
    """Format the first names, such as `x1, x2 and 98 more`."""
    return first_names(sorted(names, key=natural_order), limit)


class Size(Parsed):
    """A number of bytes, with a unit."""

    name = "size"

    def __init__(self) -> None:
        super().__init__(lambda text: parsers().parse_size(text))


@contextmanager
def progress_bar(name: str = "") -> Iterator[Progress | None]:
    """Show a progress bar on stderr and yield its update callback; yield None without a terminal."""
    if not sys.stderr.isatty():
        yield None
        return
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TransferSpeedColumn

    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        DownloadColumn(binary_units=True),
        TransferSpeedColumn(),
    )
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(name, total=None)
        yield lambda done, whole: bar.update(task, completed=done, total=whole or None)
