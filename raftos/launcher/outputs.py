"""Stores a task's outputs, and warns about the files that it wrote elsewhere."""

from __future__ import annotations

import json
import os
import re
import sys
from io import BytesIO
from pathlib import Path

from raftos.launcher import layout
from raftos.launcher.api import NO_ROOM, Api, JobError, UnreachableError
from raftos.launcher.files import Listing, for_each, listing_of

SHOWN_NAMES = 5
_CACHE = re.compile(r"(^|/)(\.[^/]*cache|\.hypothesis|__pycache__|[^/]*\.egg-info)/")


def store_tree(api: Api, directory: Path, folder: str, *, follow_links: bool, is_step: bool = False) -> None:
    """Store all that can be stored, with its `layout.Modes`; then raise JobError if anything was left out.

    A container's links must not be followed, because they would name the host's files.
    A step with outputs always stores their modes, so that later steps notice if the outputs are deleted.
    """
    modes = layout.Modes(executable=[], directories=[])
    problems = list[str]()
    codes: set[str] = set()
    if not follow_links and directory.is_symlink():
        raise JobError(f"the {directory.name} directory is a link, which a container cannot store")

    def store(local: Path) -> None:
        name = str(local.relative_to(directory))
        try:
            if local.is_symlink() and not follow_links:
                problems.append(f"{name!r} is a link, which a container cannot store")
            elif local.is_file():
                is_executable = bool(local.stat().st_mode & 0o100)
                with local.open("rb", buffering=0) as file:
                    api.upload(f"{folder}/{name}", file, is_executable=is_executable)
                if is_executable:
                    modes["executable"].append(name)
            elif local.is_symlink() or not local.is_dir():
                problems.append(f"{name!r} is not a file, a directory or a link to a file")
            elif not any(local.iterdir()):
                name.encode()
                api.command("files/mkdir", path=f"{folder}/{name}")
                modes["directories"].append(name)
        except UnreachableError:
            raise
        except (JobError, OSError, UnicodeError) as error:
            problems.append(f"{name!r}: {error}")
            codes.add(error.code if isinstance(error, JobError) else "")

    os.scandir(directory).close()  # Raises OSError if the program removed it.
    paths = [directory / name for name in listing_of(directory)]
    for_each(store, paths)
    if any(modes.values()) or (is_step and paths and not problems):
        api.upload(f"{folder}{layout.MODES_SUFFIX}", BytesIO(json.dumps(modes).encode()))
    if problems:
        raise JobError(
            f"stored all outputs except: {_some(problems, '; ')}", NO_ROOM if NO_ROOM in codes else ""
        )


def check_leftovers(work: Path, before: Listing, *, needs_outputs: bool) -> None:
    """Warn of new files in the working directory. With `needs_outputs`, raise JobError instead."""
    names = [name for name, stamp in listing_of(work).items() if stamp and stamp != before.get(name)]
    if names := [repr(name) for name in names if not _CACHE.search(name)]:
        listed = _some(names, ", ")
        text = f"files in the working directory are not kept: {listed}; write results to $RAFTOS_OUTPUT"
        if needs_outputs:
            raise JobError(f"--output-to gets nothing, and {text}, or delete them")
        sys.stderr.write(f"{layout.PROGRAM}: warning: {text}\n")


def _some(texts: list[str], separator: str) -> str:
    more = [f"and {len(texts) - SHOWN_NAMES:,} more"] if len(texts) > SHOWN_NAMES else []
    return separator.join([*sorted(texts)[:SHOWN_NAMES], *more])
