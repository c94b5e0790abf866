"""`terminal.py PATTERN KEYS COMMAND...` runs COMMAND in a terminal, and types KEYS once it shows PATTERN."""

import os
import pty
import re
import sys
import termios
from contextlib import suppress


def main(pattern, keys, *command):
    pid, terminal = pty.fork()
    if pid == 0:
        termios.tcsetwinsize(0, (30, 100))
        os.execvpe(command[0], command, os.environ | {"TERM": "xterm"})  # noqa: S606
    screen = ""
    with suppress(OSError):  # Reading fails once the command has exited.
        while shown := os.read(terminal, 65536):
            os.write(1, shown)
            screen += shown.decode(errors="replace")
            if keys and re.search(pattern, screen):
                os.write(terminal, keys.encode().decode("unicode_escape").encode())
                keys = ""
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) or bool(keys)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
