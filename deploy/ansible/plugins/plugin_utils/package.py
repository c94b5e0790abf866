"""Turns `raftos_package` into one archive for the hosts, and identifies its build."""

import hashlib
import importlib.util
import re
import subprocess
import sys
import zipfile
from pathlib import Path

from ..module_utils.model import Failure
from ..module_utils.system import ERROR_CHARACTERS
from .planner.types import Build

CONSTRAINTS = Path(__file__).parents[2] / "constraints.txt"
WHEEL = "raftos_cluster-*.whl"
BUILD_TIMEOUT_S = 600
MIN_LEVEL = 13
"""That of the previous release, which a rollback installs."""


def pack(source: Path, archive: Path) -> Build:
    """Write the archive for a clone, a wheel or a directory of wheels. Raises Failure."""
    if (source / "pyproject.toml").exists():
        files = [*_build_wheel(source, archive.parent), CONSTRAINTS]
    elif source.is_dir():
        files = sorted(source.glob("*.whl"))
    else:
        files = [source, CONSTRAINTS]
    wheels = [each for each in files if each.match(WHEEL) and each.is_file()]
    if len(wheels) != 1:
        raise Failure(f"raftos_package must be a clone, or have one {WHEEL}, but {source} has {len(wheels)}")
    digest = hashlib.sha256()
    with zipfile.ZipFile(archive, "w", strict_timestamps=False) as packed:
        for file in files:
            packed.write(file, file.name)
            digest.update(_content_of(file))
    version = wheels[0].name.split("-")[1]
    level = _level_of(wheels[0], "LEVEL")
    if level < MIN_LEVEL:
        raise Failure(f"{wheels[0].name} is too old for this collection; install the one of its own version")
    return Build(
        id=f"{version}-{digest.hexdigest()[:12]}",
        level=level,
        archive_bytes=archive.stat().st_size,
        min_level=_level_of(wheels[0], "MIN_LEVEL"),
    )


def _content_of(file: Path) -> bytes:
    """Describe a file so that building the same source again, even with newer tools, changes nothing."""
    if file.suffix != ".whl":
        return file.read_bytes()
    try:
        with zipfile.ZipFile(file) as wheel:
            entries = [(each.filename, each.file_size, each.CRC) for each in wheel.infolist()]
    except zipfile.BadZipFile as error:
        raise Failure(f"{file} is damaged: {error}") from error
    generated = (".dist-info/WHEEL", ".dist-info/RECORD")
    return repr(sorted(each for each in entries if not each[0].endswith(generated))).encode()


def _level_of(file: Path, constant: str) -> int:
    """Return a constant of the wheel's `raftos.levels`, or 0 if it has none."""
    with zipfile.ZipFile(file) as wheel:
        levels = wheel.read("raftos/levels.py") if "raftos/levels.py" in wheel.namelist() else b""
    found = re.search(rf"^{constant} = (\d+)", levels.decode(), re.MULTILINE)
    return int(found[1]) if found else 0


def _build_wheel(clone: Path, scratch: Path) -> list[Path]:
    python = Path(sys.executable)
    if importlib.util.find_spec("pip") is None:  # As when uv or apt has installed Ansible.
        _run_builder(python, "-m", "venv", scratch / "builder")
        python = scratch / "builder/bin/python"
    _run_builder(python, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", scratch, clone)
    return list(scratch.glob(WHEEL))


def _run_builder(*command: str | Path) -> None:
    try:
        subprocess.run(command, input=b"", capture_output=True, timeout=BUILD_TIMEOUT_S, check=True)
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        output = (error.stderr or error.stdout or b"").decode(errors="replace")[-ERROR_CHARACTERS:]
        raise Failure(f"cannot build a wheel from raftos_package: {error} {output}") from error
