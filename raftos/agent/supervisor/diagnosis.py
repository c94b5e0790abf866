"""Explains why a program cannot be executed.

execve(2) reports ENOENT both for a missing program and for a missing interpreter, so the file is inspected.
Call these functions with the permissions of the task's user: their messages quote the file.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress

SHEBANG_BYTES = 256
"""The kernel reads no more of a `#!` line."""


def locate(command: str, folder: str, search_path: str) -> str | None:
    """Return the file that `command` names when run in `folder`, executable or not."""
    directories = [""] if "/" in command else search_path.split(os.pathsep)
    candidates = (os.path.join(folder, directory, command) for directory in directories)
    return next(filter(os.path.exists, candidates), None)


def explain(command: str, file: str | None, error_number: int) -> str:
    """Return the message for an error of execve(2); `file` is the result of `locate`."""
    if file is None and error_number == errno.ENOENT:
        message = f"{command}: command not found on this node"
        if "/" not in command:
            return f"{message}; install it there or give its full path"
        if os.path.isabs(command):
            return f"{message}; programs are not copied from the client"
        return f"{message}; a relative path starts at the working directory on the node, not at the client"
    cause = _cause(file, error_number) if file else None
    return f"{command} cannot be run: {cause or os.strerror(error_number)}"


def has_crlf_shebang(file: str) -> bool:
    return _shebang(file).endswith("\r")


def _cause(file: str, error_number: int) -> str | None:
    """Return why an existing file cannot be executed; None if inspecting it finds no cause."""
    if os.path.isdir(file):
        return "it is a directory"
    if error_number == errno.EACCES and not os.access(file, os.X_OK, effective_ids=True):
        return "Permission denied: the file is not executable; run `chmod +x` on it"
    if has_crlf_shebang(file):
        return "its #! line ends in CRLF; convert the file to LF line endings"
    if error_number == errno.ENOEXEC:
        return "it has no valid #! line and is not a binary for this node's architecture"
    if error_number == errno.ENOENT:
        words = _shebang(file).split()
        missing = f"interpreter {words[0]!r}" if words else "dynamic loader"
        return f"its {missing} is not installed on this node"
    return None


def _shebang(file: str) -> str:
    """Return the first line after `#!`, without the LF; empty if there is none or the file is unreadable."""
    with suppress(OSError):
        descriptor = os.open(file, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
        try:
            head = os.pread(descriptor, SHEBANG_BYTES, 0)
        finally:
            os.close(descriptor)
        if head.startswith(b"#!"):
            return head[2:].partition(b"\n")[0].decode(errors="replace")
    return ""
