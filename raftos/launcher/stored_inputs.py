"""Fetches the versions of stored files that were fixed as a job's inputs at its submission."""

from __future__ import annotations

import os
from pathlib import Path

from raftos.launcher import layout, proofs
from raftos.launcher.api import Api, JobError
from raftos.launcher.files import StagedFiles, for_each


def fetch_stored(api: Api, staged: StagedFiles, inputs: layout.StoredInputs, directory: Path) -> None:
    """Download the inputs of all tasks, and those of this task's item. Raises JobError, OSError."""
    top = proofs.Tree(map(bytes.fromhex, inputs["roots"]))
    if inputs["shared"]:
        shared = staged.read_json(inputs["shared"])
        _fetch(api, shared, proofs.tree_of([shared]), top, directory)
    if shards := inputs["shards"]:
        item = os.environ.get("RAFTOS_TASK_ITEM", "")
        shard = staged.read_json(shards[layout.shard_of(item, len(shards))])
        _fetch(api, shard.get(item, {}), proofs.tree_of([*shard.values()]), top, directory)


def _fetch(api: Api, table: layout.StoredTable, tree: proofs.Tree, top: proofs.Tree, directory: Path) -> None:
    def fetch_one(name: str) -> None:
        path, content, sha256, is_executable = table[name]
        target = directory / name
        (target.parent if content else target).mkdir(parents=True, exist_ok=True)
        if not content:
            return
        proof = tree.proof(proofs.leaf(path, content)) + top.proof(tree.root)
        try:
            with target.open("xb") as file:
                found = api.download(path, file, content=content, proof=proof.hex())
        except FileExistsError:
            raise JobError(f"the input {path!r} would replace {name!r}, another file of the job") from None
        except JobError as error:
            if error.code == "not_found":
                raise JobError(f"the input {path!r} was purged, or its version has expired") from error
            raise JobError(f"cannot fetch the input {path!r}: {error}") from error
        if sha256 and found != sha256:
            raise JobError(f"the input {path!r} was damaged during the download")
        target.chmod(0o755 if is_executable else 0o644)

    for_each(fetch_one, table)
