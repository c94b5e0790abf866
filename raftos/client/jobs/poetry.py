"""Exports `poetry.lock` as requirements, with a Poetry that uv installs on the client. Blocks."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from urllib.parse import unquote

import msgspec

from raftos.common.textinput import warn
from raftos.errors import InvalidInput

_TOOL = ("tool", "run", "--from", "poetry>=2.2,<3", "--with", "poetry-plugin-export>=1.9,<2")
_DESCRIBE = """
import json, poetry.factory, poetry.core.version.helpers as helpers
project = poetry.factory.Factory().create_poetry()
python = helpers.format_python_constraint(project.package.python_constraint)
print(json.dumps([sorted(project.package.dependency_group_names()), python, project.is_package_mode]))
"""


def export_poetry(
    uv: Callable[..., str], copy: Path, flags: Sequence[str], *, is_locked: bool
) -> tuple[str, str]:
    """Return the requirements that `poetry install` installs, and the Python that it requires.

    `uv` runs in `copy`. Unless the project `is_locked`, a lock there only gives the preferred versions.
    """
    if not is_locked:
        uv(
            *_TOOL,
            "poetry",
            "lock",
            "--no-interaction",
            env={"POETRY_VIRTUALENVS_PATH": str(copy / ".raftos")},
        )
    described = uv(*_TOOL, "python", "-I", "-c", _DESCRIBE).splitlines()[-1]
    defaults, python, is_package = msgspec.json.decode(described)
    options = [each.replace("--group=", "--with=").replace("--extra=", "--extras=") for each in flags]
    options += [f"--with={each}" for each in defaults]
    exported = uv(*_TOOL, "poetry", "export", "--no-interaction", *options)
    # Poetry makes the paths of local packages absolute. Their hashes are those of the files that are sent.
    local = rf"(?m)^(?:(-e )|\S+ @ ){re.escape(copy.resolve().as_uri())}(\S*)(.*?)( \\\n +--hash\S+)*$"
    exported = re.sub(local, lambda found: f"{found[1] or ''}.{unquote(found[2])}{found[3]}", exported)
    try:
        if is_package:
            uv("build", "--sdist")
            exported += "\n-e .\n"
    except InvalidInput as error:  # Poetry 1 accepted applications that have no package.
        warn(f"the project itself is not installed, as with `package-mode = false`: {error}")
    return exported, python.strip("*") and python
