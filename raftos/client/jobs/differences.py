"""Explains the change of a definition's manifest by the files, patterns and options that differ."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from raftos.client.files import AsyncFiles
from raftos.client.flows.plans import Read, as_defined, read_plan
from raftos.client.flows.records import PlannedStep
from raftos.errors import Denied, NotFound, Unavailable
from raftos.launcher import layout
from raftos.rpc.definitions import DRIVER_FIELD, HIDDEN, MANIFEST_FIELD, FieldChange

SHOWN_DIGITS = 12
"""Of a file's hash: enough to see that it differs."""

Fields = dict[str, Any]


async def explained(
    files: AsyncFiles, changes: list[FieldChange], contents: Mapping[str, bytes | Path]
) -> list[FieldChange]:
    """Replace the change of a manifest by its causes. `contents` has unstored files, by hash.

    The change stays if it has no visible cause, or if the caller cannot read both manifests.
    """

    async def read(folder: str, sha256: str) -> bytes:
        content = contents.get(sha256)
        if content is None:
            return await files.cat(f"{folder}/{sha256}")
        return content if isinstance(content, bytes) else content.read_bytes()

    async def fields_of(field: str, manifest: str | None) -> Fields:
        if not manifest:
            return {}
        folder, _, sha256 = manifest.rpartition("/")
        describe = _plan_fields if field == DRIVER_FIELD else _manifest_fields
        return await describe(partial(read, folder), sha256)

    manifests = [each for each in changes if each.field in {MANIFEST_FIELD, DRIVER_FIELD}]
    old: Fields = {}
    new: Fields = {}
    with suppress(NotFound, Denied, Unavailable, msgspec.DecodeError):
        for change in manifests:
            old |= await fields_of(change.field, change.old)
            new |= await fields_of(change.field, change.new)
        causes = [_change(name, old, new) for name in old | new if old.get(name) != new.get(name)]
        if causes:
            # Where a driver and its array both have a field, the array's is the one that was defined.
            replaced = {each.field for each in (*manifests, *causes)}
            others = [each for each in changes if each.field not in replaced]
            return sorted([*others, *causes], key=lambda change: change.field)
    return changes


def _change(name: str, old: Fields, new: Fields) -> FieldChange:
    if name.startswith("env.") or ".env." in name:
        return FieldChange(name, HIDDEN if name in old else None, HIDDEN if name in new else None)
    return FieldChange(name, old.get(name), new.get(name))


async def _manifest_fields(read: Read, sha256: str) -> Fields:
    manifest = msgspec.json.decode(await read(sha256), type=layout.Manifest)
    hashes = {f"files.{name}": content for name, (content, _) in manifest["files"].items()}
    hashes |= {f"libraries.{name}": content for name, (content, _) in manifest["environment"].items()}
    hashes |= {f"item_files.{number}": content for number, content in enumerate(manifest["shards"], 1)}
    hashes["project"] = manifest.get("project", "")
    fields: Fields = {name: content[:SHOWN_DIGITS] for name, content in hashes.items() if content}
    if manifest["keep_logs"]:
        fields["keep_logs"] = True
    if "output_to" in manifest:
        fields["output_to"] = manifest["output_to"]
    return fields


async def _plan_fields(read: Read, sha256: str) -> Fields:
    plan = await read_plan(read, sha256)
    fields: Fields = {}
    for step in plan.manifest.steps:
        own = await _step_fields(read, step)
        if step.is_plain_job:
            fields |= own
        else:
            fields |= {f"steps.{step.name}.{name}": value for name, value in own.items()}
    return fields


async def _step_fields(read: Read, step: PlannedStep) -> Fields:
    defined = as_defined(step)
    arguments = dict(step.arguments)
    _, manifest, *_ = arguments.pop("argv")
    fields = await _manifest_fields(read, manifest.rpartition("/")[2])
    env = arguments.pop("env", {})
    where = arguments.pop("where", {})
    fields |= {f"env.{name}": value for name, value in env.items() if name not in step.passed_variables}
    fields |= {f"where.{name}": value for name, value in where.items() if name not in layout.IMPLIED_LABELS}
    fields |= {name: value for name, value in arguments.items() if name != "quote"}
    fields |= {
        "argv": defined.command,
        "after": defined.after,
        "each_file": defined.each_file,
        "inputs": defined.inputs,
        "update": defined.update or None,
        "exclude": step.stored.exclude if step.stored else None,
        "items": None if defined.each_file else arguments.get("items"),
    }
    return {name: value for name, value in fields.items() if value not in (None, (), [], {})}
