"""Cached virtual environments, one per lock and system user, installed by uv.

A task holds a shared lock on its environment while it runs, so eviction skips those in use.
Tasks with different versions of a project share one, so the project's own packages are installed beside it.
uv gets caches that only raftos uses (`eviction.py`), unless the task's variables choose one.
Such a cache belongs to the user, so it is never cleaned, even if it is damaged.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import operator
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path

from raftos.launcher import eviction, unsynced
from raftos.launcher.api import JobError
from raftos.launcher.files import StagedFiles
from raftos.launcher.layout import (
    PROGRAM,
    UV_OPTIONS_FILE,
    UV_VARIABLE,
    VERSION_VARIABLES,
    FileTable,
    Project,
)

INSTALL_S = 3_600
FIRST_NOTICE_S = 3.0
NOTICE_S = 15.0
SITE_VARIABLE = "RAFTOS_PROJECT_SITE"
_SITE_HOOK = f"import os, site; path = os.environ.get({SITE_VARIABLE!r}); path and site.addsitedir(path)\n"
_COMPARISONS = {
    "==": operator.eq,
    "!=": operator.ne,
    ">=": operator.ge,
    "<=": operator.le,
    ">": operator.gt,
    "<": operator.lt,
}


def cache_directory(name: str) -> Path:
    cache = eviction.cache_root(os.environ.get("XDG_CACHE_HOME"), Path.home()) / name
    cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    return cache


def is_met_by_node(staged: StagedFiles, table: FileTable, scratch: Path) -> bool:
    """Whether a script requires nothing but a version of Python that this one has."""
    if "env.py.lock" not in table or (_entry_of(table) / "has-packages").exists():
        return False
    import tomllib

    staged.extract({"env.py.lock": table["env.py.lock"]}, scratch)
    lock = tomllib.loads((scratch / "env.py.lock").read_text("utf-8"))
    if lock.get("package"):
        (_entry_of(table) / "has-packages").touch()  # Later tasks need not download the lock.
        return False
    return satisfies(sys.version_info[:3], lock.get("requires-python", ""))


def satisfies(version: tuple[int, ...], specifiers: str) -> bool:
    """Evaluate `requires-python` as uv writes it in a lock; False for any other form."""
    for specifier in specifiers.replace(" ", "").split(","):
        if not (found := re.fullmatch(r"([=!]=|[<>]=?)(\d+(?:\.\d+){0,2})(\.\*)?", specifier)):
            return False
        wanted = tuple(map(int, found[2].split(".")))
        size = len(wanted) if found[3] else 3
        if not _COMPARISONS[found[1]](version[:size], (*wanted, 0, 0)[:size]):
            return False
    return True


def _entry_of(table: FileTable) -> Path:
    entry = cache_directory("jobs") / hashlib.sha256(json.dumps(table).encode()).hexdigest()[:32]
    entry.mkdir(exist_ok=True)
    return entry


@contextmanager
def reporting_progress() -> Iterator[None]:
    """Say on stderr that a slow installation, or the wait for another task's, is still in progress."""
    done = threading.Event()
    began_s = time.monotonic()

    def report() -> None:
        pause_s = FIRST_NOTICE_S
        while not done.wait(pause_s):
            sys.stderr.write(f"{PROGRAM}: installing libraries, {time.monotonic() - began_s:.0f} s so far\n")
            pause_s = NOTICE_S

    (thread := threading.Thread(target=report)).start()
    try:
        yield
    finally:
        done.set()
        thread.join()


@contextmanager
def virtual_environment(staged: StagedFiles, table: FileTable, work: Path) -> Iterator[Path]:
    entry = _entry_of(table)
    unsynced.recover(cache_directory("unsynced"), lambda name: _discard(entry.with_name(name)), _caches)
    with eviction.in_use(entry):
        with reporting_progress(), (entry / "installing").open("w") as installing:
            fcntl.flock(installing, fcntl.LOCK_EX)
            if not _is_ready(entry):
                with suppress(OSError):  # Nodes do this too, but do not know a task's own XDG_CACHE_HOME.
                    eviction.evict(entry.parents[1])
                with _writing(entry):
                    staged.extract(table, entry)
                    _avoid_damaged_cache(partial(_install_and_verify, entry, work))
            (entry / "ready").touch()
        yield entry / "venv"


def _is_ready(entry: Path) -> bool:
    python = entry / "venv/bin/python3"
    settings = entry / "venv/pyvenv.cfg"
    if not ((entry / "ready").exists() and python.exists() and settings.exists()):
        return False
    if not settings.read_bytes().strip(b"\0"):  # Versions before 0.7.0 did not sync, and the power failed.
        _discard(entry)
        return False
    # A distribution upgrade points python3 to another version, which would not find the libraries.
    name = python.resolve().name
    return not re.fullmatch(r"python3\.\d+", name) or any(entry.glob(f"venv/lib/{name}*"))


def _writing(entry: Path) -> AbstractContextManager[None]:
    """Guards a block in which uv writes to an environment or to its own cache."""
    if entry.is_relative_to(Path(os.environ["RAFTOS_RESULT"]).parent) and "UV_CACHE_DIR" not in os.environ:
        return nullcontext()  # Both are deleted with the attempt.
    return unsynced.marked(cache_directory("unsynced"), entry.name, _caches())


def _caches() -> list[Path]:
    jobs = cache_directory("jobs")
    return [jobs, jobs / _uv(jobs, jobs, "cache", "dir", "--color=never").strip()]


def _discard(entry: Path) -> None:
    """Have an environment installed again, and not from raftos's uv cache, whose files it may share."""
    import shutil

    root = entry.parents[1]
    (root / eviction.INTERRUPTED).touch()
    eviction.discard_downloads(root)
    (entry / "ready").unlink(missing_ok=True)
    shutil.rmtree(entry / eviction.BUILDS, ignore_errors=True)


def _is_cache_suspect() -> bool:
    root = cache_directory("jobs").parent
    is_users = "UV_CACHE_DIR" in os.environ or not _own_cache(root)
    return is_users and (root / eviction.INTERRUPTED).exists()


def _install_and_verify(entry: Path, work: Path) -> None:
    _install(entry, work)
    if _is_cache_suspect() and "UV_NO_CACHE" not in os.environ:
        from raftos.launcher.verification import find_damage

        if damaged := find_damage(entry / "venv"):
            raise JobError(f"{damaged} differs from its package's record", "uv_failed")


def _avoid_damaged_cache(install: Callable[[], object]) -> None:
    """Call `install`. If it fails with a user's cache that may be damaged, repeat it without a cache."""
    try:
        install()
    except JobError as error:
        if error.code != "uv_failed" or not _is_cache_suspect():
            raise
        message = f"{error}; if a power cut has damaged uv's cache on this node, run `uv cache clean` there"
        try:
            with _overriding(UV_NO_CACHE="1", UV_LINK_MODE="copy"):
                install()
        except JobError:
            raise JobError(message, error.code) from error
        sys.stderr.write(f"{PROGRAM}: warning: installed without a cache: {message}\n")


@contextmanager
def _overriding(**variables: str) -> Iterator[None]:
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            del os.environ[name]
        os.environ.update(before)


@reporting_progress()
def install_packages(venv: Path, project: Project, tree: Path) -> None:
    """Install a project's own packages for this task only, and make them visible in its environment."""
    site = tree.with_name("site")
    built = venv.with_name("built")
    versions = project.get("versions", {})
    was_built = built.exists()
    for version in {versions.get(each, "") for each in project["packages"]}:
        command = ["pip", "install", "--no-deps", "--python", str(venv), "--target", str(site)]
        command += [each for each in project["packages"] if versions.get(each, "") == version]
        variables = dict.fromkeys(VERSION_VARIABLES if version else (), version)
        own = variables | _own_cache(venv.with_name(eviction.BUILDS))
        if was_built:  # Then uv has cached the build backend, and the index may be down.
            with suppress(JobError):
                _uv(venv, tree, *command, "--offline", **own)
                continue
        with _writing(venv.parent):
            _avoid_damaged_cache(partial(_uv, venv, tree, *command, **own))
    built.touch()
    os.environ.update({SITE_VARIABLE: str(site), "PATH": f"{site}/bin:{os.environ['PATH']}"})


def _install(entry: Path, work: Path) -> None:
    import shutil

    (entry / "ready").unlink(missing_ok=True)
    venv = entry / "venv"
    shutil.rmtree(venv, ignore_errors=True)  # uv would trust the packages in it.
    if (entry / "env.py").exists():
        _uv(venv, entry, "sync", "--frozen", "--active", "--script", "env.py")
        return
    options = json.loads(file.read_bytes()) if (file := entry / UV_OPTIONS_FILE).exists() else []
    if (entry / "uv.lock").exists():
        _uv(venv, work, "sync", "--frozen", "--active", "--no-install-local", *options)
    else:
        _uv(venv, work, "venv", "--clear", str(venv), *options)
        _install_requirements(venv, work, entry / "requirements.txt")
    for site in venv.glob("lib/*/site-packages"):
        (site / "raftos-project.pth").write_text(_SITE_HOOK)


def _install_requirements(venv: Path, work: Path, requirements: Path) -> None:
    """By default, uv uses the first index that has a name. Searching all is safe if hashes pin every file.

    That search comes second, because it sends every name to every index, and fails if one is unreachable.
    """
    command = ("pip", "install", "--no-deps", f"--python={venv}", "-r", str(requirements))
    try:
        _uv(venv, work, *command)
    except JobError:
        pins = re.findall(r"(?m)^\w\S*==.*", requirements.read_text("utf-8").replace("\\\n", ""))
        if not (pins and all("--hash=" in each for each in pins)):
            raise
        _uv(venv, work, *command, UV_INDEX_STRATEGY="unsafe-best-match")


def _own_cache(cache: Path) -> dict[str, str]:
    """Empty if the task may depend on the contents of the user's cache, or on links into it."""
    if "UV_OFFLINE" in os.environ or os.environ.get("UV_LINK_MODE") == "symlink":
        return {}
    return {"UV_CACHE_DIR": str(cache), "UV_LINK_MODE": "hardlink"}


def _uv(venv: Path, directory: Path, *arguments: str, **defaults: str) -> str:
    root = cache_directory("jobs").parent
    defaults = {"UV_PYTHON_DOWNLOADS": "never", **_own_cache(root / eviction.DOWNLOADS), **defaults}
    quiet = [] if arguments[0] == "cache" else ["--quiet"]
    with eviction.running_uv(root):
        done = subprocess.run(
            [os.environ.get(UV_VARIABLE, "uv"), *quiet, *arguments],
            env={name: value for name, value in defaults.items() if value}
            | {**os.environ, "VIRTUAL_ENV": str(venv)},
            cwd=directory,
            capture_output=True,
            text=True,
            timeout=INSTALL_S,
            check=False,
        )
    if done.returncode:
        # An offline node may have the packages in the user's cache, which versions before 0.7.0 used.
        if arguments[0] in {"sync", "pip"} and defaults.get("UV_CACHE_DIR"):
            with suppress(JobError):
                return _uv(venv, directory, *arguments, **defaults | {"UV_CACHE_DIR": "", "UV_OFFLINE": "1"})
        raise JobError(f"cannot install the dependencies: {' '.join(done.stderr.split())}", "uv_failed")
    return done.stdout
