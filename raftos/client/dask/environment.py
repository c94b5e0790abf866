"""Describes this process's Python and libraries as a PEP 723 block. Blocks."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Sequence
from importlib import metadata

from raftos.common.textinput import warn

_OWN = "raftos-cluster"
_NEEDED = ("distributed", "cryptography")
_COMPARED = {"lz4", "numpy", "pandas"}
"""Dask warns if only the client has these."""


def _name_of(requirement: str) -> str:
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement.strip())[0]).lower()


def dependency_block(packages: Sequence[str] | None) -> str:
    """The block for `packages`, or for all that is installed, in the installed versions.

    Only packages that no other requires are named, so that those of another platform are left out.
    """
    versions, required, local = dict[str, str](), set[str](), set[str]()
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
            warn(f"the workers lack {', '.join(missing)}, which no index has; send them with `project`")
    version = f"{sys.version_info.major}.{sys.version_info.minor}"
    lines = (
        "/// script",
        f'requires-python = "=={version}.*"',
        f"dependencies = {json.dumps(sorted({*_NEEDED, *packages, *_COMPARED.intersection(versions)}))}",
        f"tool.uv.constraint-dependencies = {json.dumps(sorted(map('=='.join, versions.items())))}",
        "///",
    )
    return "".join(f"# {line}\n" for line in lines)
