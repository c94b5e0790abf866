"""The kernel's fscrypt v2 interface, as declared in <linux/fscrypt.h>. None of it needs root.

A key id is the kernel's 16-byte identifier, as hex. Keys belong to a mounted filesystem, not to a process.
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
from pathlib import Path

from raftos.errors import StartupError

KEY_BYTES = 64

_SET_POLICY = 0x800C6613
_GET_POLICY = 0xC0096616
_ADD_KEY = 0xC0506617
_REMOVE_KEY = 0xC0406618
_KEY_STATUS = 0xC080661A
_POLICY = struct.Struct("=4B4x16s")
_KEY_SPECIFIER = struct.Struct("=I4x16s16x")
_V2 = 2
_AES_256_XTS = 1
_AES_256_CTS = 4
_PAD_32 = 3
_BY_IDENTIFIER = 2
_PRESENT = 2


def add_key(directory: Path, key: bytes) -> str:
    """Give a key to the filesystem of a directory, and return its id. Raises StartupError, OSError."""
    try:
        result = _ioctl(directory, _ADD_KEY, _specifier("") + struct.pack("=I36x", len(key)) + key)
    except OSError as error:
        if error.errno not in {errno.EOPNOTSUPP, errno.ENOTTY}:
            raise
        raise StartupError(
            f"the filesystem of {directory} does not support encryption; on ext4 run `tune2fs -O encrypt "
            "DEVICE` (it may have to be unmounted), elsewhere use LUKS or an encrypted storage class"
        ) from error
    return bytes(_KEY_SPECIFIER.unpack_from(result)[1]).hex()


def remove_key(directory: Path, key_id: str) -> None:
    """Lock all that a key encrypts on this filesystem, and drop its cached plaintext. Raises OSError."""
    _ioctl(directory, _REMOVE_KEY, _specifier(key_id) + bytes(24))


def encrypt(directory: Path, key_id: str) -> None:
    """Encrypt all that is created in an empty directory. Raises OSError."""
    policy = _POLICY.pack(_V2, _AES_256_XTS, _AES_256_CTS, _PAD_32, bytes.fromhex(key_id))
    _ioctl(directory, _SET_POLICY, policy)


def key_id_of(directory: Path) -> str | None:
    """The id of a directory's key; None if it cannot be opened or has no v2 policy."""
    try:
        result = _ioctl(directory, _GET_POLICY, struct.pack("=Q", _POLICY.size) + bytes(_POLICY.size))
    except OSError:
        return None
    version, *_, key_id = _POLICY.unpack_from(result, 8)
    return key_id.hex() if version == _V2 else None


def is_locked(directory: Path) -> bool:
    """Whether the directory is encrypted and its key is not loaded. Its files then appear to be missing."""
    if (key_id := key_id_of(directory)) is None:
        return False
    result = _ioctl(directory, _KEY_STATUS, _specifier(key_id) + bytes(88))
    return struct.unpack_from("=I", result, 64) != (_PRESENT,)


def _specifier(key_id: str) -> bytes:
    return _KEY_SPECIFIER.pack(_BY_IDENTIFIER, bytes.fromhex(key_id))


def _ioctl(directory: Path, request: int, argument: bytes) -> bytes:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        return fcntl.ioctl(descriptor, request, argument)
    finally:
        os.close(descriptor)
