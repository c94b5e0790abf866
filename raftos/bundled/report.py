"""Helpers for the bundled jobs: argument types, errors, and writing results and plots."""

from __future__ import annotations

import argparse
import csv
import importlib
import json
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

MAX_NOTES = 30
MAX_NOTE_CHARACTERS = 300
NOTES: list[str] = []


class BadInput(Exception):
    """Ends a job with exit code 2."""


def run_job(main: Callable[[], dict[str, Any] | None]) -> None:
    """Print what `main` returns, and store it as the task's result and as `result.json`."""
    try:
        result = main()
    except (BadInput, FileNotFoundError, IsADirectoryError) as error:
        note(str(error))
        sys.exit(2)
    if result is not None:
        text = json.dumps(result, allow_nan=False) + "\n"
        sys.stdout.write(text)
        for file in (Path(os.environ["RAFTOS_RESULT"]), output("result.json")):
            file.write_text(text)


def note(message: str) -> None:
    """Print a message, and keep the first ones for the result."""
    if len(NOTES) < MAX_NOTES:
        NOTES.append(message[:MAX_NOTE_CHARACTERS])
    sys.stderr.write(f"{message}\n")


def between(minimum: int, maximum: int) -> Callable[[str], int]:
    def integer(text: str) -> int:
        if not minimum <= int(text) <= maximum:
            raise argparse.ArgumentTypeError(f"{text} is not between {minimum} and {maximum}")
        return int(text)

    return integer


def output(name: str) -> Path:
    """Return an output file's path. In an array, each task after the first has its own directory."""
    number = int(os.environ["RAFTOS_TASK_INDEX"]) + 1
    directory = Path(os.environ["RAFTOS_OUTPUT"], str(number) if number > 1 else "")
    directory.mkdir(exist_ok=True)
    return directory / name


def write_csv(name: str, header: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    with output(name).open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([header, *rows])


@contextmanager
def plot(name: str, **labels: str) -> Iterator[Any]:
    """Matplotlib axes that are saved as an output."""
    importlib.import_module("matplotlib").rcParams["text.parse_math"] = False  # Column names may contain `$`.
    figure = importlib.import_module("matplotlib.figure").Figure(figsize=(9, 4.5), layout="constrained")
    yield figure.add_subplot(**labels)
    figure.savefig(output(name))
