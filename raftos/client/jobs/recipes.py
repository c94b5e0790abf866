"""The digests of all that a job gives its tasks: code, settings, and each item's own inputs.

Resources, limits and placement are left out, because they do not change what a successful task returns.
A package determines one part. The versions of stored inputs and secrets are added when a run is submitted.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from raftos.client.core import Core
from raftos.client.jobs.package import Package
from raftos.client.jobs.stored_inputs import FoundInputs, versions_in
from raftos.client.options.spec import build_spec
from raftos.client.secrets import AsyncSecrets
from raftos.state.domains.tasks.job_commands import program_in
from raftos.state.domains.tasks.job_types import Recipe
from raftos.state.domains.tasks.pipeline_types import digest_of, input_digest
from raftos.state.domains.tasks.spec import Spec

_PROJECT_MARKERS = (".git", "pyproject.toml")


def _spec_of(arguments: Mapping[str, Any]) -> Spec:
    return build_spec("task", Spec(tuple(arguments["argv"])), arguments)


def packaged_recipe(package: Package, arguments: Mapping[str, Any]) -> Recipe:
    """Return what a package and its arguments for `tasks.submit` determine."""
    manifest = package.manifest
    shared = dict(manifest["files"])
    script = shared.pop(package.script_name, None)
    script_path = manifest.get("directory", "") + package.script_name
    project: dict[str, object] = dict(package.project_table or {})
    project["files"] = {name: each for name, each in package.project_files.items() if name != script_path}
    environment = manifest["environment"]
    own_libraries = environment if package.script_lists_libraries else {}
    return Recipe(
        script=digest_of(script, own_libraries),
        libraries=digest_of(project, {} if own_libraries else environment, manifest.get("selection")),
        settings=settings_digest(_spec_of(arguments), shared, manifest.get("directory")),
    )


def settings_digest(spec: Spec, shared: Mapping[str, object], directory: str | None) -> str:
    """Return a recipe's `settings`. `shared` has the local inputs of all tasks, without the script."""
    return digest_of(
        program_in(spec.argv),
        shared,
        directory,
        spec.image,
        spec.cwd,
        spec.access,
        spec.secrets,
        spec.secret_files,
    )


def project_of(package: Package) -> str:
    """Name a script by its repository or project, so that the name is the same in every checkout."""
    source = package.source
    if source is None:
        return ""
    roots = (each for each in (source, *source.parents) if _is_project(each))
    root = next(roots, source.parent)
    name = source.relative_to(root.parent).as_posix()
    return "".join(each if each.isprintable() else "?" for each in name)


def _is_project(directory: Path) -> bool:
    return any((directory / marker).exists() for marker in _PROJECT_MARKERS)


def local_inputs(package: Package) -> dict[str, str]:
    """Return the digest of the local files of each item that has its own."""
    return {item: digest_of(table) for item, table in package.item_inputs.items()}


async def current_recipe(
    core: Core, packaged: Recipe, arguments: Mapping[str, Any], found: FoundInputs
) -> Recipe:
    """Add today's shared stored inputs and secrets to a packaged recipe."""
    names = _spec_of(arguments).secret_names
    listed = await AsyncSecrets(core).list() if names else ()
    secrets = [each for each in listed if each.name in names]
    return replace(packaged, settings=digest_of(packaged.settings, versions_in(found.shared), secrets))


def input_digests(
    items: Sequence[str], local: Mapping[str, str], found: FoundInputs, *, uses_position: bool
) -> list[str]:
    """Return the digest of each item's own inputs; empty for an item that has none."""
    digests = []
    for at, item in enumerate(items):
        position = (at, len(items)) if uses_position else None
        digests.append(input_digest(local.get(item), versions_in(found.own.get(item, {})), position))
    return digests
