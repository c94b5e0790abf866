"""Installs each build into its own virtual environment, which never changes afterwards."""

import math
import os
import shutil
import sys
import time
import zipfile
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from .model import BUILDS_DIR, KINDS, Environment, Failure
from .system import (
    ERROR_CHARACTERS,
    IDLE_S,
    Pending,
    delete_file,
    read_text,
    run,
    wait_for,
    write_file,
    write_link,
)
from .unit import Unit

BUILDS = Path(BUILDS_DIR)
CURRENT = BUILDS / "current"
PREVIOUS = BUILDS / "previous"
RECIPE_BUILD = Path("/opt/raftos")
COMPLETE = "complete"
"""A file that is written once all others of a build are durable."""
CLAIMS = BUILDS / ".claims"
"""Has a file for each unfinished run, which names the build that it needs."""
CLAIM_S = 86_400
"""How long a run may still be waiting to start its build. A run that fails leaves its claim."""
PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
APT = ("apt-get", "--yes", "--option=DPkg::Lock::Timeout=300")
PACKAGES = ("python3-venv", "ca-certificates", "libnss-wrapper")


def installed_builds() -> list[str]:
    return [each.name for each in _directories() if (each / COMPLETE).exists()]


def _directories() -> list[Path]:
    return sorted(each for each in BUILDS.glob("*-py3.*") if not each.is_symlink())


def find_program() -> Path | None:
    """Return a command line that works with this host's Python, which may have changed under the builds."""
    complete = [BUILDS / name for name in installed_builds()]
    for build in (CURRENT, RECIPE_BUILD, *sorted(complete, key=_installed_at, reverse=True)):
        if (build / "bin/raftos").exists() and _fits_python(build):
            return build / "bin/raftos"
    return None


def _fits_python(build: Path) -> bool:
    # The recipe's build may have an interpreter of its own.
    has_own_python = (build / "bin/python").resolve() != Path(sys.executable).resolve()
    return (build / "bin/python").exists() and (has_own_python or (build / f"lib/python{PYTHON}").exists())


def _installed_at(build: Path) -> float:
    """Return the time at which a build was completed; infinite if it was not."""
    return (build / COMPLETE).stat().st_mtime if (build / COMPLETE).exists() else math.inf


def claim_build(build: str, run_id: str) -> None:
    """Keep other runs from deleting a build, which need not be installed yet."""
    write_file(CLAIMS / run_id, build)


def _is_expired(claim: Path) -> bool:
    return time.time() - claim.stat().st_mtime > CLAIM_S


def release_build(run_id: str) -> None:
    """End this run's claim, and delete the unused builds."""
    for claim in CLAIMS.glob("*"):
        if claim.name == run_id or _is_expired(claim):
            delete_file(claim)
    _prune_builds()


def install(build: str, archive: str, environment: Environment) -> None:
    """Install the wheel in `archive`, which also has either its dependencies or their pinned versions."""
    if build in installed_builds():
        return
    _prune_builds()
    environment = dict(os.environ) | environment  # Both may name a proxy or an index.
    _install_packages(environment)
    try:
        _create_build(BUILDS / build, archive, environment)
    except (Failure, OSError):
        shutil.rmtree(BUILDS / build, ignore_errors=True)
        raise


def _install_packages(environment: Environment) -> None:
    states = run("dpkg-query", "--show", "--showformat=${db:Status-Status} ", *PACKAGES, check=False)
    if states.stdout.split().count("installed") < len(PACKAGES):
        # needrestart would restart the daemons, on all hosts together.
        unattended = environment | {"DEBIAN_FRONTEND": "noninteractive", "NEEDRESTART_SUSPEND": "1"}
        update_package_lists(unattended)
        run(*APT, "install", *PACKAGES, environment=unattended)


def update_package_lists(environment: Environment) -> None:
    """Run `apt-get update` once no other apt locks the lists; its own lock timeout does not cover them."""

    def try_update() -> Pending | None:
        done = run(*APT, "update", environment=environment | {"LC_ALL": "C"}, check=False)
        report = done.stderr.strip()[-ERROR_CHARACTERS:]
        if done.returncode and "Could not get lock" not in report:
            raise Failure(f"`apt-get update` exited {done.returncode}: {report}")
        return Pending(report) if done.returncode else None

    wait_for("another apt to finish", try_update, IDLE_S)


def _create_build(target: Path, archive: str, environment: Environment) -> None:
    # All members install together, while they serve.
    run("nice", sys.executable, "-m", "venv", "--clear", target)
    with TemporaryDirectory(dir=target) as scratch, zipfile.ZipFile(archive) as files:
        files.extractall(scratch)
        (wheel,) = Path(scratch).glob("raftos_cluster-*.whl")
        pins = Path(scratch, "constraints.txt")
        options = [f"--constraint={pins}"] if pins.exists() else ["--no-index", f"--find-links={scratch}"]
        run(
            "nice",
            target / "bin/pip",
            "install",
            "--no-input",
            "--no-cache-dir",
            "--use-pep517",
            *options,
            f"{wheel}[all]",
            environment=environment,
        )
    run("sync", "--file-system", target)
    write_file(target / COMPLETE, "", mode=0o644)


def select_build(build: str) -> None:
    """Make this the build of the command line."""
    if CURRENT.exists() and CURRENT.readlink().name != build:
        write_link(PREVIOUS, CURRENT.readlink())
    write_link(CURRENT, BUILDS / build)
    write_link(Path("/usr/local/bin/raftos"), CURRENT / "bin/raftos")
    if not RECIPE_BUILD.exists():
        write_link(RECIPE_BUILD, CURRENT)


def unused_builds() -> list[Path]:
    """Return the builds that no link, unit, process or run refers to."""
    references = [f"{link.resolve()}/" for link in (CURRENT, PREVIOUS)]
    references += [read_text(Unit(kind).drop_in_file) or "" for kind in KINDS]
    claimed = {read_text(claim) for claim in CLAIMS.glob("*") if not _is_expired(claim)}
    references += [f"/{build}/" for build in installed_builds() if build in claimed]
    for process in Path("/proc").glob("[0-9]*"):
        for name in ("cmdline", "environ", "maps"):
            with suppress(PermissionError):
                references.append(read_text(process / name) or "")
    return [build for build in _directories() if not any(f"/{build.name}/" in each for each in references)]


def abandoned_builds() -> list[str]:
    """Return the unused builds that are incomplete, or newer than the current one."""
    others = [build for build in _directories() if build != CURRENT.resolve()]
    newer = {build for build in others if _installed_at(build) >= _installed_at(CURRENT)}
    return [build.name for build in unused_builds() if build in newer] if newer else []


def _prune_builds() -> None:
    for build in unused_builds():
        delete_file(build / COMPLETE)
        shutil.rmtree(build)
