"""Tells whether a local file is open for writing, in any process or memory map of this host."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

if sys.platform == "linux":

    def is_open_for_writing(file: Path) -> bool:
        """Return False also if the system cannot tell, as for another user's file. Blocks.

        Linux grants a read lease only on a file without a writer. NFS and SMB deny it for other reasons too.
        """
        import fcntl  # Windows lacks it, so no module of the SDK imports it at its top.

        try:
            descriptor = os.open(file, os.O_RDONLY | os.O_NONBLOCK)
        except BlockingIOError:  # Another program has a write lease.
            return True
        except OSError:
            return False
        try:
            # A writer that opens the file meanwhile causes a signal, and the default one would kill us.
            fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        except OSError as error:
            return isinstance(error, BlockingIOError)
        finally:
            os.close(descriptor)
        return False

else:

    def is_open_for_writing(file: Path) -> bool:  # noqa: ARG001 - only Linux can tell
        return False
