"""Fails a test whose daemons logged a traceback, a failed background job or a crash.

No harness has to register its daemons. `conftest.py` has every `*.log` file of a node read that is in a
test's temporary directories, or in a directory that the test deletes. A harness whose logs are elsewhere, as
in a container, passes them to `read_text`. A test that causes such a fault on purpose calls `expect`.
"""

import os
import re
from contextlib import suppress
from pathlib import Path

FAULT = re.compile(
    r'Traceback \(most recent call last\)|"exception": |a background job failed|Fatal Python error'
)
OF_OLD_RELEASES = re.compile(
    r"Fatal error on SSL protocol.*the handler is closed"  # `raftos/node/logs.py` filters it out.
    r"|/source/raftos/files/store\.py.*cannot schedule new futures after shutdown"
)
"""Harmless tracebacks that this version cannot log, but the releases in upgrade tests can when they stop."""
OF_OLD_SUPERVISOR = re.compile(
    r'Traceback.*\n( .*\n)* .*/source/raftos/agent/supervisor/(guard|loop)\.py".*<lambda>\n'
    r"( .*\n|\n)*(ProcessLookupError|OSError: \[Errno 9\])"
)
"""In those releases, a supervisor or its guard logs this if a signal arrives while the supervisor exits."""
SUPERVISOR_LOG = "keeper.log"
NODE_LINE = re.compile(rb'"event": ".*"level": ".*"timestamp": "')
UNSEARCHED = {"journal", "chunks", "site-packages", "node_modules", "source", "proc", "sys", "usr"}
"""Large directories that hold no node's log."""
CONTEXT_LINES = 40

_expected = []
_faults = []
_positions = {}


def expect(folder, *texts):
    """Allow the faults that contain one of `texts`, in the logs below `folder`."""
    _expected.extend((Path(folder), text) for text in texts)


def faults_in(text):
    """Yield each fault: a line of JSON, or the interpreter's report with the lines that follow it."""
    lines = text.splitlines()
    for number, line in enumerate(lines):
        if not FAULT.search(line) or OF_OLD_RELEASES.search(line):
            continue
        fault = line if '"event": ' in line else "\n".join(lines[number : number + CONTEXT_LINES])
        if not OF_OLD_SUPERVISOR.match(fault):
            yield fault


def read_text(source, text):
    _faults.extend((Path(source), fault) for fault in faults_in(text))


def read_folder(folder):
    """Note the faults that were logged below `folder` since it was last read."""
    mounts = None
    for parent, folders, names in os.walk(folder):
        if folders and mounts is None:
            mounts = _fuse_mounts()
        folders[:] = [each for each in folders if each not in UNSEARCHED and f"{parent}/{each}" not in mounts]
        for name in names:
            if name.endswith(".log"):
                with suppress(OSError):  # The test may have broken the disk.
                    _read_file(Path(parent, name))


def _fuse_mounts():
    """Reading a mount whose cluster is down would block."""
    rows = map(str.split, Path("/proc/self/mounts").read_text(errors="replace").splitlines())
    return {row[1] for row in rows if row[2].startswith("fuse")}


def _read_file(file):
    content = file.read_bytes() if file.is_file() else b""
    if file.name == SUPERVISOR_LOG or NODE_LINE.search(content):
        identity = (file, content.partition(b"\n")[0])  # A log may be replaced by another.
        read_text(file, content[_positions.get(identity, 0) :].decode(errors="replace"))
        _positions[identity] = len(content)


def check(*folders):
    """Fail if a fault that was not expected is below `folders`, or was read since the last check."""
    for folder in folders:
        read_folder(folder)
    unexpected = [
        f"{source}: {fault}".replace("\\n", "\n")
        for source, fault in _faults
        if not any(source.is_relative_to(folder) and text in fault for folder, text in _expected)
    ]
    _faults.clear()
    assert not unexpected, f"daemons logged {len(unexpected)} faults:\n" + "\n".join(unexpected[:5])
