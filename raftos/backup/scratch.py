"""Unnamed files in TMPDIR. Their errors name it, so that a full TMPDIR is not mistaken for a full target.

They hold the state, and a scheduled backup often runs on the disk of an encrypted member. So they are
encrypted wherever the filesystem supports that.
"""

from __future__ import annotations

import errno
import io
import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

from raftos.common.portable import IS_LINUX
from raftos.errors import StartupError


class _RawFile(io.FileIO):
    def write(self, content: Any, /) -> int:
        try:
            return super().write(content)
        except OSError as error:
            raise OSError(error.errno, f"{error.strerror} in TMPDIR", tempfile.gettempdir()) from error


def scratch_file() -> BinaryIO:
    """Open a new file, which is deleted when it is closed."""
    with ExitStack() as stack:
        directory = None
        if IS_LINUX:  # Windows cannot delete the directory of an open file.
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftos-backup-")))
            stack.enter_context(single_use_key(directory))
        file = stack.enter_context(tempfile.TemporaryFile(buffering=0, dir=directory))
        return io.BufferedRandom(_RawFile(os.dup(file.fileno()), "r+"))


@contextmanager
def single_use_key(directory: Path) -> Iterator[None]:
    """Encrypt an empty directory with a random key, if its filesystem can. Raises OSError.

    The key is removed at the end of the block. Files that are open then stay usable until they are closed.
    """
    if not IS_LINUX:
        yield
        return
    from raftos.encryption import fscrypt  # It needs fcntl.

    with ExitStack() as stack:
        is_encrypted = fscrypt.key_id_of(directory) is not None
        key_id = None if is_encrypted else _add_random_key(directory)
        if key_id is not None:
            stack.callback(fscrypt.remove_key, directory.parent, key_id)
            # A directory with a policy of version 1 is encrypted too.
            with suppress(FileExistsError):
                fscrypt.encrypt(directory, key_id)
        yield


def _add_random_key(directory: Path) -> str | None:
    """Return the id of a new key in a directory's filesystem, or None if that has no encryption."""
    from raftos.encryption import fscrypt

    try:
        return fscrypt.add_key(directory, os.urandom(fscrypt.KEY_BYTES))
    except StartupError:
        return None
    except OSError as error:
        if error.errno == errno.EDQUOT:  # The filesystem can encrypt, but the user has too many keys.
            raise
        return None  # FUSE and sandboxes reject an unknown ioctl with various errors.
