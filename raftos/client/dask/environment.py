"""Describes this process's Python and libraries as a PEP 723 block, and archives raftos itself. Blocks."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

from raftos.common.textinput import warn

_OWN = "raftos-cluster"
_NEEDED = ("distributed", "cryptography")
_COMPARED = {"lz4", "numpy", "pandas"}
"""Dask warns if only the client has these."""


def _name_of(requirement: str) -> str:
    """Return the normalized package name in a requirement."""
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement.strip())[0]).lower()


def dependency_block(packages: Sequence[str] | None) -> str:
    """Return the block for `packages`, or for all that is installed, in the installed versions.

    Only packages that no other requires are named, so that those of another platform are left out.
    """
    versions = dict[str, str]()
    required = set[str]()
    local = set[str]()
    for each in metadata.distributions():  # The first of a name is the one that is imported.
        name = _name_of(each.name or "")
        if not name or name in versions or name in local:
            continue
        origin = each.read_text("direct_url.json")
        # Conda's packages name the directory in which they were built.
        if name == _OWN or (origin and "conda" not in (each.read_text("INSTALLER") or "")):
            local.add(name)
            continue
        versions[name] = each.version.partition("+")[0]
        required |= {_name_of(line) for line in each.requires or () if not re.search(r";.*\bextra\b", line)}
    if packages is None:
        packages = sorted(versions.keys() - required)
        if missing := sorted(local - {_OWN}):
            warn(
                f"the workers lack {', '.join(missing)}, which you did not install from an index; "
                "send them with `project`, or name them in `packages` to get the index's version"
            )
    if _OWN in packages:
        own = [each for each in metadata.requires(_OWN) or () if "extra ==" not in each]
        packages = [*own, *{*packages} - {_OWN}]
    # The index's package of that name has other code. A marker that never holds removes the requirement.
    omitted = local - {_OWN, *_NEEDED, *map(_name_of, packages)}
    overrides = [f"{name}; sys_platform == 'never'" for name in sorted(omitted)]
    version = f"{sys.version_info.major}.{sys.version_info.minor}"
    lines = (
        "/// script",
        f'requires-python = "=={version}.*"',
        f"dependencies = {json.dumps(sorted({*_NEEDED, *packages, *_COMPARED.intersection(versions)}))}",
        f"tool.uv.constraint-dependencies = {json.dumps(sorted(map('=='.join, versions.items())))}",
        f"tool.uv.override-dependencies = {json.dumps(overrides)}",
        "///",
    )
    return "".join(f"# {line}\n" for line in lines)


def archive_raftos(file: Path) -> Path:
    """Write an importable archive with the fsspec entry point. It has no times, so it is uploaded once."""
    root = Path(__file__).parents[3]
    contents = {each.relative_to(root).as_posix(): each.read_bytes() for each in root.glob("raftos/**/*.py")}
    contents["raftos_sdk-0.dist-info/METADATA"] = b"Name: raftos-sdk\nVersion: 0\n"
    contents["raftos_sdk-0.dist-info/entry_points.txt"] = (
        b"[fsspec.specs]\nraftos = raftos.fsspec:RaftosFileSystem"
    )
    with ZipFile(file, "w") as archive:
        for name in sorted(contents):
            archive.writestr(ZipInfo(name), contents[name], ZIP_DEFLATED, 1)
    return file
