"""The fsspec file system for `raftos:///PATH`. An entry point registers it, and only fsspec imports it.

Nothing is cached between calls. An unavailable cluster raises `Unavailable`, never an OSError, which fsspec
and its callers would take for a missing file.
"""

from __future__ import annotations

import errno
import gc
import io
import logging
import os
import posixpath
import re
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from datetime import UTC, datetime
from functools import cached_property, partial
from glob import has_magic
from pathlib import Path
from typing import Any, Self
from zipfile import ZipFile

from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.compression import compr
from fsspec.core import get_compression
from fsspec.spec import AbstractBufferedFile, AbstractFileSystem

from raftos.client import Client
from raftos.client.core import DEFAULT_TIMEOUT_S
from raftos.client.files import BlockingFiles, bulk_copy
from raftos.client.files.excludes import Excludes
from raftos.client.files.objects import FileProxy
from raftos.client.files.own_state import without_home
from raftos.client.files.trees import FILTERED, lineage
from raftos.errors import Conflict, Denied, InvalidInput, NotFound, Unavailable
from raftos.state.domains.files import MAX_TARGET_BYTES, Entry, Status, is_link

MAX_LINKS = 40
INNER_FILES = ("buffer", "raw", "fileobj", "fp", "_fp", "_zipfile")
"""The attributes in which the standard library's wrappers keep the file that they write to."""

Info = dict[str, Any]

_log = logging.getLogger(__name__)


@contextmanager
def _os_errors(path: str, conflict: int = errno.EEXIST) -> Iterator[None]:
    try:
        yield
    except (NotFound, Denied, Conflict) as error:
        numbers = {NotFound.code: errno.ENOENT, Denied.code: errno.EACCES, Conflict.code: conflict}
        raise OSError(numbers.get(error.code, errno.EIO), error.message, path) from error


def _info(path: str, found: Entry | Status) -> Info:
    is_file = found.kind == "file"
    return {
        "name": path,
        "type": "file" if is_file else "directory",
        "size": found.size_bytes if is_file else 0,
        "mtime": found.modified_ms / 1000,
        "version": found.version,
    }


def _follow(files: BlockingFiles, path: str) -> Any:
    """Open a file for reading, through symbolic links."""
    for _ in range(MAX_LINKS):
        file: Any = files.open(path)
        if not is_link(file.raw.opened.headers, file.raw.opened.size_bytes):
            return file
        with file:
            target = os.fsdecode(file.read())
        if target.startswith("/"):
            raise OSError(
                errno.EXDEV, f"the link points to the local path {target!r}; make it relative", path
            )
        path = posixpath.normpath(posixpath.join(posixpath.dirname(path), target))
    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)


def _follow_or_keep(files: BlockingFiles, path: str) -> Any:
    """A link that leads to no file must not abort the download of its tree."""
    try:
        return _follow(files, path)
    except (OSError, Conflict, Denied, InvalidInput) as error:
        file = files.open(path)
        _log.warning("the link %r is downloaded as a file that contains its target: %s", path, error)
        return file


class _Expansion(Callback):  # type: ignore[misc]
    """Takes the pairs of paths that fsspec's `put` or `get` has expanded, and leaves it none to copy."""

    def __init__(self) -> None:
        super().__init__()
        self.paths: list[tuple[Any, Any]] = []

    def wrap(self, iterable: Iterable[tuple[Any, Any]]) -> Iterable[tuple[Any, Any]]:
        self.paths.extend(iterable)
        return ()


def _without_own_state(paths: list[tuple[Any, Any]]) -> list[tuple[Any, Any]]:
    """Drop the pairs of a recursive upload whose local path is in `RAFTOS_HOME` or a sync's marker."""
    if not paths:
        return paths
    root = Path(os.path.commonpath([Path(local).absolute() for local, _ in paths]))
    excludes = without_home(Excludes(), root)

    def is_wanted(local: Any) -> bool:
        name = "".join(f"/{part}" for part in Path(local).absolute().relative_to(root).parts)
        return not any(excludes.match(each, is_folder=True) for each in lineage(name))

    return [(local, remote) for local, remote in paths if is_wanted(local)]


def _is_literal(local: Any) -> bool:
    """Whether a local target means the same to fsspec and to `Path`, unlike `~/a`, `file:///a` or `a/`."""
    if not isinstance(local, str | Path):
        return False
    text = str(local)
    return not text.startswith(("~", "file:", "local:")) and not text.endswith(("/", "/."))


def _report_copy(outcome: int | Unavailable, callback: Callback) -> None:
    """Report a file that a bulk transfer has copied, or raise its error."""
    if isinstance(outcome, Unavailable):
        raise outcome
    callback.set_size(outcome)
    callback.relative_update(outcome)


class RaftosFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """A cluster's files. The options are those of `Client`, and each process resolves the omitted ones."""

    protocol = "raftos"
    root_marker = "/"

    def __init__(
        self,
        *,
        endpoints: Sequence[str] | None = None,
        context: str | None = None,
        token: str | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        **options: Any,
    ) -> None:
        # A misspelled option must not silently select the current cluster.
        if unknown := options.keys() - {
            "asynchronous",
            "auto_mkdir",
            "use_listings_cache",
            "listings_expiry_time",
            "max_paths",
        }:
            raise InvalidInput(f"unknown option `{min(unknown)}`; use context, endpoints, token or timeout_s")
        super().__init__(**options)
        self._connect = partial(Client, endpoints, context, token=token, timeout_s=timeout_s)

    @cached_property
    def files(self) -> BlockingFiles:
        return self._connect().files

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return list(map(cls._strip_protocol, path))
        stripped = super()._strip_protocol(path)
        if str(path).startswith("raftos://") and re.search("^[^/]*[@:]|[?&]token=", stripped):
            raise InvalidInput("write raftos:///PATH, and give a host or a token in `storage_options`")
        return posixpath.normpath("/" + stripped.lstrip("/"))

    def info(self, path: str, **_: Any) -> Info:
        path = self._strip_protocol(path)
        with _os_errors(path):
            status = self.files.status(path)
        if status.kind == "file" and status.size_bytes <= MAX_TARGET_BYTES:
            # A link that leads to no file is reported as it is stored.
            with suppress(OSError, InvalidInput), _os_errors(path), _follow(self.files, path) as file:
                if (target := file.raw.opened.path) != path:
                    status = self.files.status(target)
        return _info(path, status)

    def _type(self, path: str) -> str | None:
        path = self._strip_protocol(path)
        with suppress(FileNotFoundError), _os_errors(path):
            return str(_info(path, self.files.status(path))["type"])
        return None

    def exists(self, path: str, **_: Any) -> bool:
        return self._type(path) is not None

    def isfile(self, path: str) -> bool:
        return self._type(path) == "file"

    def modified(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)

    def ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        path = self._strip_protocol(path)
        with _os_errors(path):
            try:
                found = [_info(posixpath.join(path, each.name), each) for each in self.files.ls(path)]
            except Conflict:
                found = [self.info(path)]
        return found if detail else [each["name"] for each in found]

    def mkdir(self, path: str, create_parents: bool = True, **_: Any) -> None:
        if not create_parents:
            self.info(self._parent(path))
        self.makedirs(path)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        path = self._strip_protocol(path)
        with _os_errors(path):
            if (kind := self._type(path)) is None:
                self.files.mkdir(path)
            elif kind == "file" or not exist_ok:
                raise Conflict("the path exists")

    def rmdir(self, path: str) -> None:
        if self.isfile(path):
            raise NotADirectoryError(path)
        self.rm_file(path)

    def rm_file(self, path: str, *, recursive: bool = False) -> None:
        path = self._strip_protocol(path)
        with _os_errors(path, errno.ENOTEMPTY):
            self.files.rm(path, recursive=recursive)

    def _matches(self, path: Any) -> list[str]:
        """Expand patterns. A path that exists stands for itself, even if it has brackets."""
        if isinstance(path, list | tuple | set):
            return sorted({match for each in path for match in self._matches(each)})
        path = self._strip_protocol(path)
        is_pattern = has_magic(path) and not self.exists(path)
        return list(self.expand_path(path)) if is_pattern else [path]

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        if "" in (path if isinstance(path, list | tuple | set) else [path]):
            raise InvalidInput("a path is empty, so nothing was deleted; use / for the root folder")
        is_limited = recursive and maxdepth is not None
        paths = (
            self.expand_path(path, recursive=True, maxdepth=maxdepth) if is_limited else self._matches(path)
        )
        # A folder that no `mkdir` created disappears with its last file.
        parents = set(map(self._parent, paths))
        for each in reversed(paths):
            ignored = [FileNotFoundError] if each in parents else []
            with suppress(*ignored):
                self.rm_file(each, recursive=recursive and not is_limited)

    def cp_file(self, path1: str, path2: str, **_: Any) -> None:
        path1 = self._strip_protocol(path1)
        if self.isdir(path1):
            return self.makedirs(path2, exist_ok=True)
        with _os_errors(path1):
            self.files.cp(path1, self._strip_protocol(path2))
        return None

    def mv(
        self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **_: Any
    ) -> None:
        """Move each file or folder atomically. A folder cannot be merged into another."""
        if maxdepth is not None:
            raise InvalidInput("`maxdepth` is not supported, because a folder moves as a whole")
        if isinstance(path2, list):
            moves = list(zip(self._strip_protocol(path1), self._strip_protocol(path2), strict=True))
        else:
            sources = self._matches(path1)
            to = self._strip_protocol(path2)
            is_one = sources == [self._strip_protocol(path1)]
            is_into = sources != [to] and (not is_one or str(path2).endswith("/") or self.isdir(to))
            moves = [
                (each, posixpath.join(to, posixpath.basename(each)) if is_into else to) for each in sources
            ]
        if len({target for _, target in moves}) < len(moves):
            raise FileExistsError("several files would get the same path; nothing was moved")
        for source, target in moves:
            if source != target:
                with _os_errors(source):
                    self.files.mv(source, target, replace=True)

    def put(
        self,
        lpath: Any,
        rpath: Any,
        recursive: bool = False,
        callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **options: Any,
    ) -> None:
        """Upload files, the small ones concurrently. After an error, later files may have been copied."""
        expansion = _Expansion()
        super().put(lpath, rpath, recursive, expansion, maxdepth)
        paths = _without_own_state(expansion.paths) if recursive else expansion.paths
        if self._is_serial(options):
            callback.set_size(len(paths))
            for local, remote in callback.wrap(paths):
                with callback.branched(local, remote) as child:
                    self.put_file(local, remote, callback=child, **options)
            return
        for local, remote, outcome in self._copy_in_bulk(paths, bulk_copy.put_all, callback):
            with callback.branched(local, remote) as child:
                if outcome is None:
                    self.put_file(local, remote, callback=child)
                else:
                    _report_copy(outcome, child)

    def get(
        self,
        rpath: Any,
        lpath: Any,
        recursive: bool = False,
        callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **options: Any,
    ) -> None:
        """Download files, the small ones concurrently. After an error, later files may have been copied."""
        if self._is_serial(options):
            super().get(rpath, lpath, recursive, callback, maxdepth, **options)
        else:
            expansion = _Expansion()
            super().get(rpath, lpath, recursive, expansion, maxdepth)
            self._get_in_bulk(expansion.paths, callback)
        if recursive:
            self._require_whole(rpath, lpath, options)

    def copy(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        on_error: str | None = None,
        **options: Any,
    ) -> None:
        super().copy(path1, path2, recursive, maxdepth, on_error, **options)
        if recursive:
            self._require_whole(path1, path2, options)

    def _require_whole(self, source: Any, target: Any, options: dict[str, Any]) -> None:
        """Raise PermissionError if grants may have hidden a part of a folder from a recursive copy."""
        if isinstance(source, list) and isinstance(target, list):  # fsspec copies only these pairs.
            return
        with _os_errors(str(source)):
            folder = bulk_copy.find_filtered(self.files, self.expand_path(source, **options))
        if folder:
            raise PermissionError(errno.EACCES, FILTERED, folder)

    def _get_in_bulk(self, paths: list[tuple[Any, Any]], callback: Callback) -> None:
        for local, remote, outcome in self._copy_in_bulk(paths, bulk_copy.get_all, callback):
            with callback.branched(remote, local) as child:
                if outcome is None:
                    self.get_file(remote, local, callback=child)
                else:
                    _report_copy(outcome, child)

    def cat(self, path: Any, recursive: bool = False, on_error: str = "raise", **options: Any) -> Any:
        """Read a file, or several into a dictionary, the small ones in batches."""
        if self._is_serial(options):
            return super().cat(path, recursive, on_error, **options)
        paths = self.expand_path(path, recursive=recursive)
        if not isinstance(path, list) and paths == [self._strip_protocol(path)]:
            return self.cat_file(paths[0])
        try:
            small = bulk_copy.read_all(self.files, paths)
        except Unavailable:
            if on_error == "raise":
                raise
            small = {}
        contents: dict[str, bytes | Exception] = {}
        for each in paths:
            try:
                contents[each] = small[each] if each in small else self.cat_file(each)
            except Exception as error:
                if on_error == "raise":
                    raise
                if on_error == "return":
                    contents[each] = error
        return contents

    def _is_serial(self, options: dict[str, Any]) -> bool:
        """Whether each file must pass through `open`, which a subclass may also have changed."""
        return bool(options or self._intrans) or type(self) is not RaftosFileSystem

    def _copy_in_bulk(
        self,
        paths: list[tuple[Any, Any]],
        copy_all: Callable[[BlockingFiles, list[bulk_copy.Pair]], Iterator[bulk_copy.Outcome]],
        callback: Callback,
    ) -> Iterator[tuple[Any, Any, bulk_copy.Outcome]]:
        """Yield each local and remote path with its bulk transfer's outcome, and count it as progress."""
        if not paths:
            return
        pairs = [
            bulk_copy.Pair(Path(local), self._strip_protocol(remote))
            for local, remote in paths
            if _is_literal(local)
        ]
        # If a path occurs twice, the order of the copies matters.
        distinct = min(len({pair.local for pair in pairs}), len({pair.remote for pair in pairs}))
        outcomes = copy_all(self.files, pairs) if 1 < distinct == len(paths) else iter(())
        callback.set_size(len(paths))
        for local, remote in callback.wrap(paths):
            yield local, remote, next(outcomes, None)

    def get_file(self, *args: Any, **options: Any) -> None:
        super().get_file(*args, follow=_follow_or_keep, **options)

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **_: Any) -> None:
        with self.open(path, "xb" if mode == "create" else "wb") as file:
            file.write(value)

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: Any = None,
        compression: str | None = None,
        **options: Any,
    ) -> Any:
        if "r" in mode or ("b" in mode and not compression):
            return super().open(path, mode, block_size, cache_options, compression, **options)
        text = {name: options.pop(name, None) for name in ("encoding", "errors", "newline")}
        file = super().open(path, re.sub("[bt]", "", mode) + "b", block_size, cache_options, **options)
        try:
            outer = compr[get_compression(str(path), compression)](file, mode=mode[0])
            return _Layers(outer if "b" in mode else io.TextIOWrapper(outer, **text), file)
        except BaseException:
            file.discard()
            raise

    def _open(self, path: str, mode: str = "rb", **options: Any) -> RaftosFile:
        return RaftosFile(self, path, mode, **options)


class RaftosFile(AbstractBufferedFile):  # type: ignore[misc]
    """Adapts a binary file of the SDK, which reads one version and does its own read-ahead."""

    loc: int
    is_in_block = _is_collected = False
    _at_exit: weakref.finalize[..., RaftosFile] | None = None

    def __init__(self, fs: RaftosFileSystem, path: str, mode: str, **options: Any) -> None:
        if mode not in {"rb", "wb", "ab", "xb"}:
            raise NotImplementedError(f"fsspec has no mode {mode!r}; use `client.files.open`")
        follow = options.pop("follow", _follow)
        with _os_errors(path, errno.EEXIST if mode == "xb" else errno.EISDIR):
            if mode == "ab" and fs.exists(path):
                path = _follow(fs.files, path).raw.opened.path
            self._file = follow(fs.files, path) if mode == "rb" else fs.files.open(path, mode)  # type: ignore[call-overload]
        options["size"] = self._file.raw.opened.size_bytes if mode == "rb" else None
        super().__init__(fs, path, mode, **{"cache_type": "none"} | options)
        self.loc = self._file.tell()
        if mode != "rb":
            self._register()

    def _register(self) -> None:
        """The newest finalizer runs first: before the client stops, or warns about an unclosed file."""
        if self._at_exit:
            self._at_exit.detach()
        self._at_exit = weakref.finalize(self, _close_at_exit, weakref.ref(self), os.getpid())

    def _dealloc_warn(self, _wrapper: object) -> None:
        """`io` calls this before it closes a garbage-collected wrapper, whose errors it may ignore."""
        self._is_collected = True

    def close(self) -> None:
        with _reported(self.path) if self._is_collected else nullcontext():
            super().close()

    def seekable(self) -> bool:
        return True  # Otherwise `TextIOWrapper` misplaces the byte order mark of a file that it writes.

    def _fetch_range(self, start: int, end: int) -> Any:
        with _os_errors(self.path, errno.ESTALE):
            self._file.seek(start)
            return self._file.read(max(0, min(end, self.size) - start))

    def readline(self, size: int = -1) -> Any:
        with _os_errors(self.path, errno.ESTALE):
            self._file.seek(self.loc)
            line = self._file.readline(size)
            self.loc += len(line)
        return line

    def _upload_chunk(self, final: bool = False) -> None:
        with _os_errors(self.path, errno.EIO):
            self._file.write(self.buffer.getvalue())
        if not final:
            self._register()
        elif self.autocommit:
            self.commit()

    def commit(self) -> None:
        if not (self.forced or self.closed):
            raise InvalidInput(f"{self.path} is still open, and was not stored; close it in its transaction")
        with _os_errors(self.path, errno.EEXIST if self.mode == "xb" else errno.ESTALE):
            self._file.close()

    def discard(self) -> None:
        self.closed = True
        self._file.discard()

    def __enter__(self) -> Self:
        self.is_in_block = True
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None and self.mode != "rb":
            self.discard()
        self.close()


@contextmanager
def _reported(path: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001 - there is no caller to raise it to
        _log.error("%r was never closed, and could not be stored: %s", path, error)


def _close_at_exit(reference: weakref.ref[RaftosFile], pid: int) -> None:
    if (file := reference()) is not None and not file.closed and pid == os.getpid():
        file.autocommit &= not file.is_in_block  # A daemon thread has not finished it.
        gc.unfreeze()
        with _reported(file.path), file:
            _close_wrappers(
                file, [each for each in gc.get_objects() if issubclass(type(each), (io.IOBase, ZipFile))]
            )


def _close_wrappers(file: object, candidates: list[Any]) -> None:
    """Text and compression hold back the end of a file, and `fsspec.open` adds them without notice."""
    for each in candidates:
        is_wrapper = False
        with suppress(Exception):  # Such as a detached file.
            is_wrapper = any(getattr(each, name, None) is file for name in INNER_FILES)
        if is_wrapper:
            _close_wrappers(each, [other for other in candidates if other is not each])
            each.close()


class _Layers(FileProxy):
    """Text or compression over a writer. Alone, gzip would not close it, and neither would discard it."""

    def __init__(self, outer: Any, inner: RaftosFile) -> None:
        super().__init__(outer)
        self._inner = inner
        self.mode = "w" if isinstance(outer, io.TextIOBase) else "wb"

    def close(self) -> None:
        with self._inner:
            self._file.close()

    def __enter__(self) -> Self:
        self._inner.is_in_block = True
        return super().__enter__()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            return self.close()
        self._inner.autocommit = False  # gzip can close only over an open file.
        try:
            with suppress(Exception):  # The block's own error is raised.
                self._file.close()
        finally:
            self._inner.discard()
        return None
