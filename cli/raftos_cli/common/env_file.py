"""`--env-file`: variables in dotenv format. Messages never quote the file, which may hold passwords."""

from __future__ import annotations

import io
import re
from collections.abc import Iterable

import click

from raftos.common.textinput import MAX_SECRET_BYTES, read_text
from raftos.errors import InvalidInput

ENV_FILE = click.Option(
    ["--env-file"],
    type=click.Path(exists=True, dir_okay=False),
    multiple=True,
    metavar="FILE",
    help="Read variables from a .env file; --env overrides them.",
)


def read_env_files(paths: Iterable[str]) -> dict[str, str]:
    """The variables of the files; the last value of each counts. Raises InvalidInput, TooLarge, OSError."""
    variables = {}
    for path in paths:
        from dotenv.parser import parse_stream  # `dotenv_values` would skip invalid lines.

        for name, value, (text, line), error in parse_stream(io.StringIO(read_text(path, MAX_SECRET_BYTES))):
            if name is None and not error:
                continue
            number = line + text.removesuffix(text.lstrip()).count("\n")
            if name is None or value is None or not re.fullmatch(r"[\w.:-]+", name):
                raise InvalidInput(f"{path}, line {number}: expected NAME=VALUE, with any quotes closed")
            if "${" in value and not text.partition("=")[2].lstrip().startswith("'"):
                raise InvalidInput(
                    f"{path}, line {number}: ${{...}} is not expanded; write out its value, or use single "
                    "quotes for the literal text"
                )
            variables[name] = value
    return variables
