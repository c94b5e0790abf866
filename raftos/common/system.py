"""Features that some Python builds and hosts lack: fallbacks, and errors that name the remedy."""

from __future__ import annotations

import errno
import os
from contextlib import suppress

from raftos.common.limits import CHUNK_BYTES

M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
M_ARENA_MAX = -8
SYNC_FILE_RANGE_WRITE = 2
SYNC_FILE_RANGE_WAIT_AFTER = 4
WRITE_BACK_STEP_BYTES = 1 << 20
"""Only this much of a large file is ever queued ahead of the journal's next sync."""
TRUST_STORE_REMEDY = "install the package ca-certificates, or set SSL_CERT_FILE"

_OPTIONAL_MODULES = {"_ctypes": "libffi", "_sqlite3": "SQLite", "_ssl": "OpenSSL", "zlib": "zlib"}
"""Standard modules that are left out when Python is compiled without their library."""


def describe_missing_module(error: BaseException) -> str | None:
    """Return an error message if `error` comes from an incomplete Python build."""
    if not isinstance(error, ModuleNotFoundError) or error.name not in _OPTIONAL_MODULES:
        return None
    library = _OPTIONAL_MODULES[error.name]
    return (
        f"this Python was built without {library}, so it lacks the module {error.name.lstrip('_')}; use a "
        f"distribution's or conda-forge's Python, or rebuild it with the development files of {library}"
    )


def has_trust_store() -> bool:
    """Whether Python's default TLS context has any CA certificates."""
    import ssl

    paths = ssl.get_default_verify_paths()
    try:
        return bool(paths.cafile and os.stat(paths.cafile).st_size) or bool(  # noqa: PTH116
            paths.capath and os.listdir(paths.capath)  # noqa: PTH208
        )
    except OSError:
        return False


def read_boot_id() -> str:
    """Return the kernel's id of this boot, with its newline. Raises OSError if the host has none."""
    with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:  # noqa: PTH123 - spares an import
        return file.read()


def limit_malloc_arenas() -> None:
    """Stop glibc from keeping freed memory for each thread. Programs that this one starts are unaffected."""
    _tune_malloc(M_ARENA_MAX, 1, "MALLOC_ARENA_MAX", "arena_max")


def map_large_blocks() -> None:
    """Have glibc return freed blocks to the kernel if they are larger than a file's chunk.

    By default it raises both thresholds whenever such a block is freed. Each resize of the dictionary of
    request ids can then leave a hole of 20 MiB in the heap.
    """
    _tune_malloc(M_MMAP_THRESHOLD, CHUNK_BYTES * 9 // 8, "MALLOC_MMAP_THRESHOLD_", "mmap_threshold")
    _tune_malloc(M_TRIM_THRESHOLD, 4 * CHUNK_BYTES, "MALLOC_TRIM_THRESHOLD_", "trim_threshold")


def _tune_malloc(parameter: int, value: int, variable: str, tunable: str) -> None:
    """Set a parameter, unless the operator has set it."""
    if not os.environ.get(variable) and tunable not in os.environ.get("GLIBC_TUNABLES", ""):
        with suppress(ImportError, OSError, AttributeError):  # No ctypes, a static build, or no glibc.
            import ctypes

            ctypes.CDLL(None).mallopt(parameter, value)


def start_writeback(descriptor: int, offset: int = 0, size_bytes: int = 0) -> None:
    """Start writing a file's dirty pages. Unlike a sync, this does not take an error from a later sync."""
    _sync_file_range(descriptor, offset, size_bytes, SYNC_FILE_RANGE_WRITE)


def write_back(descriptor: int, start: int, end: int) -> None:
    """Write a range's dirty pages in small steps. Raises OSError, which a later sync may not repeat."""
    for offset in range(start, end, WRITE_BACK_STEP_BYTES):
        write_range(descriptor, offset, WRITE_BACK_STEP_BYTES)


def write_range(descriptor: int, offset: int, size_bytes: int) -> None:
    """Write one step of `write_back`, and wait for it. Raises as that does."""
    flags = SYNC_FILE_RANGE_WRITE | SYNC_FILE_RANGE_WAIT_AFTER
    code = _sync_file_range(descriptor, offset, size_bytes, flags)
    if code not in {0, errno.ENOSYS, errno.ENOTSUP, errno.EINVAL, errno.EPERM}:  # A sandbox may lack it.
        raise OSError(code, os.strerror(code))


def _sync_file_range(descriptor: int, offset: int, size_bytes: int, flags: int) -> int:
    """Return the error number, or 0."""
    with suppress(ImportError, OSError, AttributeError):
        import ctypes

        call = ctypes.CDLL(None, use_errno=True).sync_file_range
        if call(descriptor, ctypes.c_int64(offset), ctypes.c_int64(size_bytes), flags):
            return ctypes.get_errno()
    return 0


def memfd_create(name: str) -> int:
    """Like `os.memfd_create`, which builds for old C libraries, such as conda-forge's, lack."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    import ctypes

    close_on_exec = 1
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), close_on_exec)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
