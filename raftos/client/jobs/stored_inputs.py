"""Fixes the versions of a job's stored inputs, and adds them to its manifest.

A package only names them, so that a trigger can pin it once and fix other versions for each run.
Nothing is copied: a task reads a version for as long as its folder retains it, and not after a purge.
"""

from __future__ import annotations

import hashlib
import posixpath
from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Any, NamedTuple

import msgspec

from raftos.client.core import Core
from raftos.client.files.excludes import Excludes
from raftos.client.jobs.stored_files import FilteredFolders, Match, files_at, files_matching, path_of
from raftos.client.tasks.arrays import check_array
from raftos.client.tasks.template import compile_command
from raftos.common.patterns import literal_folder
from raftos.errors import InvalidInput, TooLarge
from raftos.launcher import layout, proofs
from raftos.state.domains.tasks.job_types import Recipe

MAX_INPUTS = 100_000
ITEMS_PER_SHARD = 200


class StoredRequest(msgspec.Struct, frozen=True):
    """The stored files that a package names, and what is needed to add them to it."""

    paths: tuple[str, ...]
    each_file: str | None
    exclude: tuple[str, ...]
    manifest: dict[str, Any]
    template: tuple[str, ...]
    """The command as it was written, against which the items are validated."""
    uses_position: bool
    """Whether a task's result may depend on its index, or on the size of its array."""

    def readable_paths(self) -> list[str]:
        """Return the paths that its owner must be able to read."""
        return [*self.paths, literal_folder(path_of(self.each_file))] if self.each_file else [*self.paths]


class FoundInputs(NamedTuple):
    """A job's items, and today's versions of its stored inputs."""

    items: Sequence[str]
    shared: layout.StoredTable
    own: Mapping[str, layout.StoredTable] = {}
    """The inputs of single items."""
    matches: Mapping[str, Match] = {}
    """With `each_file`: the stored file of each item."""
    filtered: FilteredFolders = FilteredFolders()
    """With `each_file`: where the owner's grants may hide other matches."""

    def only(self, items: Sequence[str]) -> FoundInputs:
        return self._replace(items=items, own={item: self.own[item] for item in items if item in self.own})


class FixedJob(NamedTuple):
    """A job with the versions of its stored inputs."""

    arguments: dict[str, Any]
    """For `tasks.submit`. If `each_file` has no match, `items` is empty."""
    manifest: Mapping[str, Any]
    contents: dict[str, bytes]
    """The further files to stage, by hash."""


def add_content(contents: dict[str, bytes], value: object) -> str:
    """Add a value as JSON to the files to stage, and return its hash."""
    encoded = msgspec.json.encode(value, order="sorted")
    sha256 = hashlib.sha256(encoded).hexdigest()
    contents[sha256] = encoded
    return sha256


def add_inputs(recipe: Recipe, digests: Mapping[str, str], contents: dict[str, bytes]) -> Recipe:
    """Stage the digests of the items that have inputs of their own, for a job that will reuse this one."""
    own = {item: digest for item, digest in digests.items() if digest}
    return msgspec.structs.replace(recipe, inputs=add_content(contents, own)) if own else recipe


def with_manifest(arguments: Mapping[str, Any], sha256: str, env: Mapping[str, str]) -> dict[str, Any]:
    """Return a job's arguments with another manifest from the same folder, and with more variables."""
    program, path, *command = arguments["argv"]
    argv = (program, f"{posixpath.dirname(path)}/{sha256}", *command)
    return {**arguments, "argv": argv, "env": {**arguments.get("env", {}), **env}}


def versions_in(table: layout.StoredTable) -> dict[str, str]:
    """Return what identifies each file's bytes, by name. A multipart upload has no SHA-256."""
    return {name: sha256 or str(content) for name, (_, content, sha256, _) in table.items()}


def no_match(pattern: str, note: str = "") -> InvalidInput:
    message = f"no stored file matches {pattern!r}, so nothing was submitted"
    return InvalidInput(f"{message}; {note}" if note else message)


async def find_inputs(
    core: Core,
    request: StoredRequest | None,
    arguments: Mapping[str, Any],
    among: Sequence[str] | None = None,
) -> FoundInputs:
    """Look up the stored inputs for these arguments of `tasks.submit`. Raises InvalidInput, Denied.

    `among` limits the matches of `each_file` to these paths.
    """
    items = arguments.get("items") or ()
    if request is None:
        return FoundInputs(items, {})
    excludes = Excludes(request.exclude)
    named: layout.StoredTable = {}
    for path in request.paths:
        named |= await files_at(core, path, excludes)
    if len(named) > MAX_INPUTS:
        raise TooLarge(f"a job has at most {MAX_INPUTS:,} input files; pack them into archives")
    if request.each_file is None:
        found = FoundInputs(items, *_distribute(named, items))
    else:
        matches, filtered = await files_matching(core, request.each_file, excludes, among)
        found = _by_item(matches, named)._replace(filtered=filtered)
        if found.items:
            check_array(None, found.items, arguments.get("together"))
            compile_command(request.template, found.items, quote="always")
    own_names = (name for table in found.own.values() for name in table)
    _check_names([*found.shared, *own_names], request.manifest["files"])
    return found


def fix_versions(request: StoredRequest, arguments: Mapping[str, Any], found: FoundInputs) -> FixedJob:
    """Return the job that runs these items with these versions."""
    if found.items or request.each_file:
        arguments = {**arguments, "items": [*found.items]}
    contents: dict[str, bytes] = {}
    inputs = _encode(found.shared, found.own, request.manifest, contents)
    inputs["named"] = layout.NamedInputs(
        paths=[*request.paths],
        each_file=request.each_file,
        exclude=[*request.exclude],
        template=[*request.template],
        uses_position=request.uses_position,
    )
    manifest = {**request.manifest, "stored": inputs}
    root = proofs.Tree(map(bytes.fromhex, inputs["roots"])).root.hex()
    fixed = with_manifest(arguments, add_content(contents, manifest), {layout.INPUTS_VARIABLE: root})
    return FixedJob(fixed, manifest, contents)


def _by_item(matches: Mapping[str, Match], shared: layout.StoredTable) -> FoundInputs:
    """Make an item of each match. It is the file's path in the task, and never looks like an option."""
    own = {}
    by_item = {}
    for name, match in matches.items():
        entry = match.stored
        other = shared.get(name)
        if other and other[0] != entry[0]:
            raise InvalidInput(f"the inputs {other[0]!r} and {entry[0]!r} would both be named {name!r}")
        item = f"./{name}" if name.startswith("-") else name
        own[item] = {} if other else {name: entry}
        by_item[item] = match
    return FoundInputs([*own], shared, own, by_item)


def _distribute(
    table: layout.StoredTable, items: Sequence[str]
) -> tuple[layout.StoredTable, dict[str, layout.StoredTable]]:
    """Give each file to the items that name it or one of its folders, or else to all tasks."""
    spellings: dict[str, set[str]] = {}
    for item in items:
        spellings.setdefault(posixpath.normpath(item), set()).add(item)
    shared: layout.StoredTable = {}
    own: dict[str, layout.StoredTable] = {}
    for name, entry in table.items():
        paths = (name, *PurePosixPath(name).parents) if items else ()
        owners = [item for each in paths for item in spellings.get(str(each), ())]
        for target in [own.setdefault(item, {}) for item in owners] or [shared]:
            target[name] = entry
    return shared, own


def _check_names(names: Iterable[str], local: Mapping[str, object]) -> None:
    for name in names:
        if {"", ".", ".."}.intersection(name.split("/")):
            raise InvalidInput(f"the stored input {name!r} cannot be a local file's path; rename it")
        if name in local:
            raise InvalidInput(f"a stored input and a local file would both be named {name!r}; rename one")


def _encode(
    shared: layout.StoredTable,
    own: Mapping[str, layout.StoredTable],
    manifest: Mapping[str, Any],
    contents: dict[str, bytes],
) -> layout.StoredInputs:
    """Add the tables of stored inputs to `contents`, and return the manifest's entry for them."""
    shards: list[dict[str, layout.StoredTable]] = [{} for _ in range(0, len(own), ITEMS_PER_SHARD)]
    for item, table in own.items():
        shards[layout.shard_of(item, len(shards))][item] = table
    trees = [proofs.tree_of([shared]), *(proofs.tree_of(shard.values()) for shard in shards)]
    return layout.StoredInputs(
        shared=add_content(contents, shared) if shared else "",
        shards=[add_content(contents, shard) for shard in shards],
        roots=[tree.root.hex() for tree in trees],
        package=add_content({}, manifest),
    )
