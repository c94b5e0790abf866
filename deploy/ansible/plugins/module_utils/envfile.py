"""Reads and writes the format of systemd's `EnvironmentFile`."""

import re

from .model import Environment

_QUOTED = r"""'[^']*'|"(?:[^"\\]|\\.)*\""""
_ASSIGNMENT = re.compile(
    rf"^[ \t]*(\w+)[ \t]*=[ \t]*((?:(?:{_QUOTED})[ \t]*)*)((?:[^\\\n]|\\.)*)", re.MULTILINE | re.DOTALL
)


def parse_environment(text: str) -> Environment:
    """Return the variables of a file. As in systemd, quotes count only at the start of a value."""
    found = {}
    for name, quoted, plain in _ASSIGNMENT.findall(text.removeprefix("\ufeff").replace("\r\n", "\n")):
        start = "".join(map(_unquote, re.findall(_QUOTED, quoted, re.DOTALL)))
        found[name] = start + re.sub(r"\\(?:\n|(.))", r"\1", plain.rstrip())
    return found


def _unquote(text: str) -> str:
    if text.startswith("'"):
        return text[1:-1]
    return re.sub(r'\\(?:\n|(["\\`$]))', r"\1", text[1:-1])


def format_environment(variables: Environment) -> str:
    lines = ["# Written by Ansible (raftos.cluster). Change the inventory instead."]
    lines += [f"{name}={_quote(value)}" for name, value in sorted(variables.items())]
    return "\n".join(lines) + "\n"


def _quote(value: str) -> str:
    if re.fullmatch(r"[\w.,:/=-]*", value):
        return value
    escaped = re.sub(r'(["\\`$])', r"\\\1", value)
    return f'"{escaped}"'
