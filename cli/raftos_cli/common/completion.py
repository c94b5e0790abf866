"""Tab completion for bash, zsh, fish and `raftos shell`.

Click completes commands, options and choices; names.py completes names from the cluster. Errors are silent
and yield no completions, so that they do not disturb typing.
"""

from __future__ import annotations

import os
import re
from contextlib import redirect_stderr
from pathlib import Path
from typing import Any

import click
import msgspec
from click.shell_completion import (
    BashComplete,
    CompletionItem,
    ShellComplete,
    add_completion_class,
    get_completion_class,
    shell_complete,
    split_arg_string,
)

from raftos_cli.common.base import Invocation

VARIABLE = "_RAFTOS_COMPLETE"
SHELLS = ("bash", "zsh", "fish")
CORRECTIONS = {
    # zsh must add no space after a folder.
    "compadd -U -V unsorted -a completions": (
        'compadd -U -V unsorted -- "${(@)completions:#*/}"; '
        'compadd -U -V unsorted -S "" -- "${(@M)completions:#*/}"'
    ),
    # fish must not split a name at its commas.
    'string split ","': 'string split --max 1 ","',
}
"""Changes to click's scripts."""


# Parsing a partial line.


class Typed(msgspec.Struct, frozen=True):
    """A line up to the cursor: its complete words, and the unquoted word at the cursor.

    `at` is the offset where a completion is inserted: the start of that word, or after the = of
    `--option=value`.
    """

    words: list[str]
    word: str
    at: int

    @classmethod
    def of(cls, line: str) -> Typed:
        """Parse a command line up to the cursor."""
        start = _last_word(line)
        word = "".join(split_arg_string(line[start:]))
        option = re.match("--[^=]*=", line[start:])
        return cls(split_arg_string(line[:start]), word, start + (option.end() if option else 0))


def _last_word(line: str) -> int:
    """Return the offset of the line's last word, respecting quotes and backslashes."""
    start = 0
    quote = ""
    escaped = False
    for index, character in enumerate(line):
        if escaped:
            escaped = False
        elif character == "\\" and quote != "'":
            escaped = True
        elif quote:
            quote = "" if character == quote else quote
        elif character in "'\"":
            quote = character
        elif character.isspace():
            start = index + 1
    return start


def offers(root: click.Command, run: Invocation, typed: Typed) -> list[CompletionItem[Any]]:
    """Return the completions of a partial line in `raftos shell`."""
    try:
        return ShellComplete(root, {"obj": run}, "raftos", VARIABLE).get_completions(typed.words, typed.word)
    except Exception:  # noqa: BLE001 - an error must not disturb typing
        return []


# Completion for bash, zsh and fish.


class Bash(BashComplete):
    """Completion for bash, which splits words at `:` and `=` and ignores quoting.

    This class therefore parses the line itself, and returns only the part of each completion after bash's
    last word break.
    """

    source_template = """\
%(complete_func)s() {
    local type value
    COMPREPLY=()
    while IFS=',' read -r type value; do
        case $type in
            plain) COMPREPLY+=("$value"); [[ $value != */ ]] || compopt -o nospace ;;
            file) compopt -o default ;;
            dir) compopt -o dirnames ;;
        esac
    done < <(env COMP_LINE="${COMP_LINE:0:COMP_POINT}" COMP_WORDBREAKS="$COMP_WORDBREAKS" \\
        %(complete_var)s=bash_complete "$1")
}
complete -o nosort -F %(complete_func)s %(prog_name)s
"""

    def get_completion_args(self) -> tuple[list[str], str]:
        line = os.environ["COMP_LINE"]
        typed = Typed.of(line)
        self._raw = line[typed.at :]
        return typed.words[1:], typed.word

    def format_completion(self, item: CompletionItem[Any]) -> str:
        if self._raw[:1] in {"'", '"'}:
            return f"{item.type},{item.value}"
        breaks = set(":=@") & set(os.environ["COMP_WORDBREAKS"])
        kept_by_bash = max((self._raw.rfind(each) for each in breaks), default=-1) + 1
        value = re.sub(r"[^\w@%+=:,./-]", r"\\\g<0>", str(item.value))
        return f"{item.type},{value[kept_by_bash:]}"


def script(shell: str) -> str:
    """Return the script that enables completion of `raftos` in the given shell."""
    kind = Bash if shell == "bash" else get_completion_class(shell)
    assert kind is not None
    source = kind(click.Command("raftos"), {}, "raftos", VARIABLE).source()
    for original, corrected in CORRECTIONS.items():
        source = source.replace(original, corrected)
    return source


def handle_completion(root: click.Command, instruction: str) -> int:
    """Handle a shell's completion request, such as `bash_complete`. The line is in the environment."""
    add_completion_class(Bash)
    with Path(os.devnull).open("w") as nowhere, redirect_stderr(nowhere):
        try:
            return shell_complete(root, {}, "raftos", VARIABLE, instruction)
        except Exception:  # noqa: BLE001 - an error must not disturb typing
            return 1
