"""Find the script in a shell command line, and the syntactic context of each placeholder in it.

The scanner follows POSIX quoting, substitutions, here-documents and command boundaries, plus Bash's `$'..'`,
`[[ ]]`, `(( ))` and arrays. It does not validate the script.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Literal

MARK = "\0"
"""Stands for a placeholder in the scanned script; no argument can contain it."""

Context = Literal["command", "bare", "double", "single", "ansi", "arithmetic", "verbatim", "escaped"]
"""`verbatim` is a here-document with a quoted delimiter; `escaped` follows a backslash or a dollar sign."""

_SHELLS = frozenset({"sh", "ash", "bash", "dash", "ksh", "mksh", "zsh"})
_NOT_WRAPPERS = frozenset({"echo", "printf", "grep", "pgrep", "rg", "ssh"})
"""Programs whose arguments may read `sh -c TEXT` without being run as that argument list."""
_BEFORE_COMMAND = re.compile(
    r"[!{]|if|then|elif|else|while|until|do|time|exec|command|env|nice|nohup|sudo|[A-Za-z_]\w*=.*", re.DOTALL
)
_REDIRECTION = re.compile(r"[0-9]*(<<<|<<-?|[<>]&|>[>|]|<>|&>>?|[<>](?!\())[ \t]*")
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*\+?=")
# Bash evaluates these as arithmetic: `$[N]`, `${text:N}`, `${array[N]}` and `array[N]=`.
_BASH_ARITHMETIC = re.compile(
    r"\$\[[^]]*|\$\{(\w+(\[[@*]\])?|[@*]):(?![-=?+])[^}]*|\$\{[#!]?\w+\[[^]]*|\w\[[^]]*\]\+?="
)
_WORD_ENDS = " \t\n;&|()<>"


def find_script(argv: Sequence[str]) -> tuple[int, int] | None:
    """Return the indexes of the shell and its script in `[WRAPPER...] sh [OPTIONS] -c SCRIPT`, or None."""
    names = [word.rpartition("/")[2] for word in argv]
    for shell, name in enumerate(names):
        if name not in _SHELLS or names[0] in _NOT_WRAPPERS:
            continue
        at = shell + 1
        has_script = False
        while at < len(argv) and (option := argv[at]).startswith(("-", "+")):
            letters = "" if option.startswith("--") else option
            has_script |= "c" in letters
            at += 1 + letters.lower().count("o") + (option in {"--rcfile", "--init-file"})
        if has_script and at < len(argv):
            return shell, at
    return None


class Scanner:
    """Scans a script on construction: `contexts` maps the offset of each MARK to its context."""

    def __init__(self, script: str) -> None:
        self._script = script
        self._at = 0
        self._documents: list[str] = []
        self.delimiters: set[str] = set()
        """The delimiters of all here-documents."""
        self.contexts: dict[int, Context] = {}
        self.unsplit: set[int] = set()
        """The offsets of bare MARKs in an assignment or a redirection, which take exactly one word."""
        self._commands("")
        self.has_arithmetic = "arithmetic" in self.contexts.values() or any(
            self.contexts.get(at) in {"bare", "double"}
            for found in _BASH_ARITHMETIC.finditer(script)
            for at in range(*found.span())
        )

    def _keep_whole(self, start: int) -> None:
        """Add the MARKs of the word just scanned to `unsplit`, up to a command substitution."""
        head = re.split("[(`]", self._script[start : self._at])[0]
        self.unsplit.update(at for at in range(start, start + len(head)) if self.contexts.get(at) == "bare")

    def _take(self, text: str) -> bool:
        """Advance past `text` if it comes next, and return whether it did."""
        found = bool(text) and self._script.startswith(text, self._at)
        self._at += len(text) if found else 0
        return found

    def _more(self) -> bool:
        """Whether any of the script is left."""
        return self._at < len(self._script)

    def _step(self, context: Context) -> None:
        """Advance by one character, and record `context` if it is a MARK."""
        if self._script.startswith(MARK, self._at):
            self.contexts[self._at] = context
        self._at += 1

    def _commands(self, end: str, *, is_array: bool = False) -> None:
        """Scan a list of commands up to `end`, or to the end of the script."""
        words: list[str] = []  # The current command's words, without leading keywords and assignments.
        in_pattern = False
        while self._more() and (in_pattern or not self._take(end)):
            character = self._script[self._at]
            in_test = words[:1] == ["[["] and "]]" not in words
            if self._skip_non_word(end):
                continue
            if self._take(";;") or self._take(";&"):
                words = []
                in_pattern = True
            elif not (in_pattern or in_test) and self._take("("):
                self._parentheses()
                words = [] if self._script.endswith("()", 0, self._at) else words
            elif character in _WORD_ENDS:
                self._at += 1
                if character == "\n":
                    self._here_documents()
                in_pattern &= character != ")"
                words = words if in_test or character in " \t<>" else []
            else:
                start = self._at
                word = self._word("" if in_pattern else end)
                is_first = not words or (words[0] == "timeout" and len(words) == 2)
                if word == MARK and is_first and not (in_pattern or is_array):
                    self.contexts[start] = "command"
                if not words and _ASSIGNMENT.match(word):
                    self._keep_whole(start)
                if words or not _BEFORE_COMMAND.fullmatch(word):
                    words.append(word)
                in_pattern = (in_pattern and word != "esac") or words[::2] == ["case", "in"]

    def _skip_non_word(self, end: str) -> bool:
        """Skip a comment, a redirection or a line continuation, if one starts here."""
        if self._take("#"):
            while self._more() and self._script[self._at] != "\n":
                self._step("double")
        elif redirection := _REDIRECTION.match(self._script, self._at):
            self._at = redirection.end()
            target = self._word(end)
            self._keep_whole(redirection.end())
            if redirection[1] in {"<<", "<<-"}:
                self._documents.append(target)
        else:
            return self._take("\\\n")
        return True

    def _parentheses(self) -> None:
        """Scan what follows `(`: an arithmetic expression, a subshell or an array."""
        if self._take("("):
            self._until("))", "arithmetic")
        else:
            self._commands(")", is_array=self._script.endswith("=(", 0, self._at))

    def _word(self, end: str, stops: str = _WORD_ENDS) -> str:
        """Scan one word with its quotes and expansions, and return it."""
        start = self._at
        while self._more() and self._script[self._at] not in stops + end:
            if self._take("'"):
                self._until("'", "single")
            elif self._take("$'"):
                self._until("'", "ansi")
            elif self._take('"'):
                self._until('"', "double")
            elif self._take("${"):
                self._word("}", stops="")
            else:
                self._expansion("bare")
        return self._script[start : self._at]

    def _until(self, end: str, context: Context) -> None:
        """Scan quoted text in `context`, up to and including `end`."""
        while self._more() and not self._take(end):
            if context == "ansi" and self._take("\\"):
                self._step("escaped")
            elif context in {"single", "ansi", "verbatim"}:
                self._step(context)
            elif context == "arithmetic" and self._take("("):
                self._until(")", context)
            else:
                self._expansion(context)

    def _expansion(self, context: Context) -> None:
        """Advance past one escape, substitution or character."""
        if self._take("\\") or (self._script.startswith(MARK, self._at + 1) and self._take("$")):
            self._step("escaped")
        elif self._take("$("):
            self._parentheses()
        elif self._take("`"):
            self._commands("`")
        elif not self._take("$$"):
            self._step(context)

    def _here_documents(self) -> None:
        """Scan the bodies of the here-documents that the last line has opened."""
        documents, self._documents = self._documents, []
        for written in documents:
            delimiter = re.sub(r"""['"\\]""", "", written)
            self.delimiters.add(delimiter)
            last_line = re.compile(rf"\t*{re.escape(delimiter)}(\n|\Z)")
            while self._more() and not last_line.match(self._script, self._at):
                self._until("\n", "double" if written == delimiter else "verbatim")
            self._until("\n", "escaped")
