"""Gives a name to a uid that the host's user database does not have, with nss_wrapper(1).

The preloaded library replaces the database with two files: the host's local accounts, and the command's own.
Only the supervisor can write these files, and the host's database is never changed.
"""

from __future__ import annotations

import os
import pwd
import re
from contextlib import suppress
from functools import cache

from raftos.agent.supervisor.procfs import read
from raftos.agent.supervisor.spawn import User

DIRECTORY = ".names"
INPUTS = ("SHELL", "LD_PRELOAD", "NSS_WRAPPER_PASSWD", "ASAN_OPTIONS")
"""The variables of a command on which those of its account depend."""
# nss_wrapper rejects a whole file if one line is a comment or an NIS entry.
_PASSWD_LINE = re.compile(r"^\w[^:\n]*:[^:\n]*:\d+:\d+(?::[^:\n]*){3}$", re.MULTILINE)
_GROUP_LINE = re.compile(r"^\w[^:\n]*:[^:\n]*:\d+:[^:\n]*$", re.MULTILINE)


def library() -> str | None:
    """Return the path of nss_wrapper, if it is installed."""
    directories = (f"/usr/lib/{os.uname().machine}-linux-gnu", "/usr/lib64", "/usr/lib")
    candidates = (f"{directory}/libnss_wrapper.so" for directory in directories)
    return next(filter(os.path.exists, candidates), None)


def variables(account: User, parent: str, environment: dict[str, str]) -> dict[str, str]:
    """Return the variables that name the account, to add to a command's `environment`. Raises OSError.

    The files are stored below `parent`, which only the supervisor may write to. The result is empty if the
    uid has a name, the library is missing, or the command sets an empty `LD_PRELOAD` or its own files.
    """
    preload = environment.get("LD_PRELOAD")
    if preload == "" or "NSS_WRAPPER_PASSWD" in environment or _has_name(account.uid):
        return {}
    library_path = library()
    if not library_path:
        return {}
    directory = os.path.abspath(f"{parent}/{DIRECTORY}")
    with suppress(FileExistsError):
        os.mkdir(directory)
    os.chmod(directory, 0o711)  # noqa: S103 - commands open their files, but cannot list them
    entry = f"{account.name}:x:{account.uid}:{account.gid}:{account.name}:{account.home}:{shell()}"
    users = _PASSWD_LINE.findall(f"{entry}\n{read('/etc/passwd')}")
    groups = [*_GROUP_LINE.findall(read("/etc/group")), f"{account.name}:x:{account.gid}:"]
    return {
        "LD_PRELOAD": f"{preload} {library_path}" if preload else library_path,
        "NSS_WRAPPER_PASSWD": _store(f"{directory}/{account.uid}.passwd", users),
        "NSS_WRAPPER_GROUP": _store(f"{directory}/{account.uid}.group", groups),
        # Deep binding breaks replacement allocators, and AddressSanitizer aborts unless it is loaded first.
        "NSS_WRAPPER_DISABLE_DEEPBIND": "1",
        "ASAN_OPTIONS": ":".join(filter(None, ("verify_asan_link_order=0", environment.get("ASAN_OPTIONS")))),
    }


def shell() -> str:
    """Return the login shell for tasks: bash if it is installed, and otherwise sh."""
    return "/bin/bash" if os.access("/bin/bash", os.X_OK) else "/bin/sh"


@cache
def _has_name(uid: int) -> bool:
    """Whether the host's user database has the uid. Cached, as a lookup may block on a directory server."""
    try:
        pwd.getpwuid(uid)
    except KeyError:
        return False
    return True


def _store(path: str, lines: list[str]) -> str:
    """Replace the file atomically if it differs, because running commands read it. Returns the path."""
    text = "".join(f"{line}\n" for line in lines)
    if read(path) != text:
        with open(f"{path}.part", "w", encoding="utf-8") as file:
            os.fchmod(file.fileno(), 0o644)
            file.write(text)
        os.replace(f"{path}.part", path)
    return path
