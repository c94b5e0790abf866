"""Installs each build into its own virtual environment, which never changes afterwards."""

import os
import shutil
import sys
import zipfile
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from .model import BUILDS_DIR, KINDS
from .system import delete_file, read_text, run, write_file, write_link
from .unit import Unit

BUILDS = Path(BUILDS_DIR)
CURRENT = BUILDS / "current"
PREVIOUS = BUILDS / "previous"
RECIPE_BUILD = Path("/opt/raftos")
COMPLETE = "complete"
"""A file that is written once all others of a build are durable."""
PACKAGES = ("python3-venv", "ca-certificates", "libnss-wrapper")


def installed_builds() -> list[str]:
    return [each.name for each in _directories() if (each / COMPLETE).exists()]


def _directories() -> list[Path]:
    return sorted(each for each in BUILDS.glob("*-py3.*") if not each.is_symlink())


def install(build: str, archive: str) -> None:
    """Install the wheel in `archive`, which also has either its dependencies or their pinned versions."""
    if build in installed_builds():
        return
    inherited = dict(os.environ)  # It may name a proxy or an index.
    states = run("dpkg-query", "--show", "--showformat=${db:Status-Status} ", *PACKAGES, check=False)
    if states.stdout.split().count("installed") < len(PACKAGES):
        apt = ("apt-get", "--yes", "--option=DPkg::Lock::Timeout=300")
        # needrestart would restart the daemons, on all hosts together.
        unattended = inherited | {"DEBIAN_FRONTEND": "noninteractive", "NEEDRESTART_SUSPEND": "1"}
        run(*apt, "update", environment=unattended)
        run(*apt, "install", *PACKAGES, environment=unattended)
    target = BUILDS / build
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
            "--use-pep517",
            *options,
            f"{wheel}[all]",
            environment=inherited,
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


def prune_builds() -> None:
    """Delete the builds that no link, unit or process refers to."""
    references = [f"{link.resolve()}/" for link in (CURRENT, PREVIOUS)]
    references += [read_text(Unit(kind).drop_in_file) or "" for kind in KINDS]
    for process in Path("/proc").glob("[0-9]*"):
        for name in ("cmdline", "environ", "maps"):
            with suppress(PermissionError):
                references.append(read_text(process / name) or "")
    for build in _directories():
        if not any(f"/{build.name}/" in each for each in references):
            delete_file(build / COMPLETE)
            shutil.rmtree(build)
