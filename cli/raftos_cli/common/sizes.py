"""Sizes as people read and write them, and a bar for those who watch bytes travel."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import click

Progress = Callable[[int, int], None]

UNITS = {
    "": 1, "B": 1, "KB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12,
    "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40,
}  # fmt: skip
_FACTORS = {unit.lower(): factor for unit, factor in UNITS.items()}
_FACTORS |= {unit.removesuffix("b"): factor for unit, factor in _FACTORS.items() if "i" in unit}
"""Kubernetes writes 512Mi."""
_SIZE = re.compile(r"([0-9]{1,16}(?:\.[0-9]{1,6})?) ?([A-Za-z]*)")


def readable_size(size_bytes: int) -> str:
    """`4.0 MiB` for people."""
    size, unit = float(size_bytes), "bytes"
    for larger in ("KiB", "MiB", "GiB", "TiB"):
        if size < 1024:
            break
        size, unit = size / 1024, larger
    return f"{size:.0f} {unit}" if unit == "bytes" else f"{size:.1f} {unit}"


def size_from(text: str) -> int | None:
    """The bytes that somebody wrote as a number with a unit, if it is one."""
    found = _SIZE.fullmatch(text)
    factor = _FACTORS.get(found[2].lower()) if found else None
    return None if found is None or factor is None else round(float(found[1]) * factor)


def counted(number: int, thing: str) -> str:
    """`1 file`, `2 files`."""
    return f"{number} {thing}" if number == 1 else f"{number} {thing}s"


class Size(click.ParamType[int]):
    """A number of bytes, with a unit: 512MiB, 100GB. As in Docker and Slurm, 4G is 4GiB."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        text = str(value)
        size_bytes = size_from(f"{text}i" if text.lower().endswith(tuple("kmgt")) else text)
        if size_bytes is None:
            self.fail(f"{str(value)!r} is not a valid size; write it like 512MiB or 100GB", param, ctx)
        return size_bytes


@contextmanager
def progress_bar(name: str = "") -> Iterator[Progress | None]:
    """A bar on the terminal of whoever watches; nothing where nobody does."""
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
