"""The names and formats that clients, agents and the launcher share.

A job's command is `raftos-job MANIFEST PROGRAM ARG...`. MANIFEST is a path that ends with the manifest's
SHA-256, and the manifest names every other file by its SHA-256, so the command determines all contents.

    /.jobs/USER/staged/SHA256                     manifests, scripts, locks and inputs that expire
    /.jobs/USER/pinned-ID/SHA256                  the same, kept while a trigger or service uses them
    /.jobs/USER/runs/SUBMISSION/TASK/ATTEMPT/     output/, output.json, checkpoint/ and result.json
"""

from __future__ import annotations

import hashlib
import os
import re
import zlib
from typing import Any, NotRequired, TypedDict

PROGRAM = "raftos-job"
FAILED = 125
"""The exit code of a launcher that failed."""
JOBS_FOLDER = "/.jobs"
LOGS_FOLDER = "logs"
LAUNCHER_LABEL = "launcher"
IMPLIED_LABELS = tuple(f"launcher_v{version}" for version in range(2, 7))
"""Every node has them, because stored tasks, triggers and services may require them."""
UV_LABEL = "uv"
UV_OPTIONS_FILE = "options.json"
"""Among an environment's files: more arguments for the uv command that creates it."""
VERSION_VARIABLES = (
    "SETUPTOOLS_SCM_PRETEND_VERSION",
    "PDM_BUILD_SCM_VERSION",
    "POETRY_DYNAMIC_VERSIONING_BYPASS",
)
"""Build plugins use these instead of git."""

# Whether tasks can run `raftos`, and its path.
CLI_LABEL = "cli"
CLI_VARIABLE = "RAFTOS_JOB_CLI"

CHECKPOINT_VARIABLE = "RAFTOS_CHECKPOINT"
INTERVAL_VARIABLE = "RAFTOS_CHECKPOINT_INTERVAL_S"
AUTO_CHECKPOINT_VARIABLE = "RAFTOS_AUTO_CHECKPOINT"
"""If `true`, the program survives being killed at any moment, so every state of its files may be stored."""
ORDER_VARIABLE = "RAFTOS_JOB_ORDER"
"""The hash of the job's Order."""
INPUTS_VARIABLE = "RAFTOS_JOB_INPUTS"
"""The Merkle root of the job's stored inputs (`proofs.py`)."""
UV_VARIABLE = "RAFTOS_JOB_UV"
AFTER_VARIABLE = "RAFTOS_FLOW_AFTER"
REUSED_VARIABLE = "RAFTOS_FLOW_REUSED"
"""For a job that runs only some items: the hash of the list with a reused task or null for each item."""
TOKEN_VARIABLE = "RAFTOS_JOB_TOKEN"  # noqa: S105 - a name
ACCESS_VARIABLE = "RAFTOS_TOKEN"
TOKEN_VARIABLES = (ACCESS_VARIABLE, TOKEN_VARIABLE)
TOKENS_SUFFIX = ".tokens"
STOP_VARIABLE = "RAFTOS_JOB_STOP"
"""The number of the stop signal, then 1 if only the launcher gets it and 0 if the program does too."""

# How long the task may run without the cluster, and after its stop signal.
LEASE_VARIABLE = "RAFTOS_JOB_LEASE_S"
GRACE_VARIABLE = "RAFTOS_JOB_GRACE_S"

CONTAINER_VARIABLE = "RAFTOS_JOB_CONTAINER"

# In the task's scratch directory.
WORK_FOLDER = "job"
OUTPUT_FOLDER = "output"
START_MARKER = ".raftos-started"

LOGS_MARKER = ".raftos-keep-logs"
"""Created in the scratch directory if the manifest has `keep_logs`, which the agent does not read."""
LOST_MARKER = ".raftos-lost"
"""Created in the scratch directory before the stop signal, if the cause is the node and not the task."""
RELAY_MARKER = ".raftos-relay"
"""Created in the scratch directory if only the launcher gets the stop signal, and must pass it on."""
CHECKPOINT_FOLDER = "checkpoint"
CHECKPOINT_FILE = "files.tar"
"""The newest checkpoint's index. A stored one may also be a tar archive (`archive.py`)."""
NEXT_FILE = "next.tar"
"""The index of a checkpoint that is being uploaded."""
PACKS_FOLDER = "packs"
SPARE_FILE = "spare.tar"
"""The previous CHECKPOINT_FILE of the same attempt."""
REJECTED_FILE = "rejected.tar"
"""A CHECKPOINT_FILE that a retry has set aside, to start from the spare."""
FINAL_MARKER = "final"
"""A folder, which needs no quota, in CHECKPOINT_FOLDER: an automatic job's attempt has stored its end."""
UNDECLARED_MARKER = "undeclared"
"""Likewise: the attempt has files in `$RAFTOS_CHECKPOINT`, but has not declared a checkpoint."""
MOVED_MARKER = "path-changed"
"""Likewise: the attempt resumed from a checkpoint that was written under another path."""
BUSY_MARKER = "busy"
"""Likewise. Its subfolder has the URL-encoded name of a file that prevents the periodic copy."""
INTERRUPTED_MARKER = "interrupted"
"""A folder beside OUTPUT_FOLDER: the node stopped the attempt, so its outputs give way in a full quota."""
PATH_CHANGED = (
    "the checkpoint resumed under another path, so absolute paths in it are stale; "
    "check the result, and see 'Jobs reference' in the manual, under 'Paths'"
)
NOT_KEPT = (
    "the files in $RAFTOS_CHECKPOINT are not kept for the next attempt; run `raftos-checkpoint` after each "
    "save, or use --auto-checkpoint if the program survives being killed at any moment"
)
BUSY_FILE = (
    "{!r} changes faster than the job's files can be read, which prevents their periodic copy; "
    "write less often, or run `raftos-checkpoint`"
)
CONTAINER_INPUTS = "/inputs"
CONTAINER_OUTPUT = "/output"
RESULT_FILE = "result.json"
STOPPED_FILE = "stopped"
"""Beside a result: the program exited 0 after the stop signal, so its attempt may have failed."""
STEPS_FOLDER = "steps"
MODES_SUFFIX = ".json"

FileTable = dict[str, tuple[str, bool]]
"""Maps a relative path to its SHA-256 (empty for a directory) and whether the file is executable."""
StoredFile = tuple[str, int, str, bool]
"""A path in the file store, its content id (0 for a folder), its SHA-256 if known, and the executable bit."""
StoredTable = dict[str, StoredFile]
"""Stored inputs, by their relative paths in the task."""


class NamedInputs(TypedDict):
    """A job's stored inputs as its submitter has named them, from which a copy finds today's versions."""

    paths: list[str]
    each_file: str | None
    exclude: list[str]
    template: list[str]
    uses_position: bool


class StoredInputs(TypedDict):
    shared: str
    """The hash of the StoredTable of every task; empty if there is none."""
    shards: list[str]
    """Hashes of JSON objects from item to StoredTable."""
    roots: list[str]
    """The Merkle roots of those files. INPUTS_VARIABLE is the root above them."""
    package: str
    """The hash of the manifest without this entry, after which its Order is named."""
    named: NotRequired[NamedInputs]


class Modes(TypedDict):
    """What the files in `output/` do not say. It is stored as `output.json`, unless it is empty."""

    executable: list[str]
    directories: list[str]
    """The empty ones."""


class Project(TypedDict):
    files: FileTable
    links: dict[str, str]
    packages: list[str]
    """Arguments with which `uv pip install` installs the packages in the tree."""
    versions: NotRequired[dict[str, str]]
    """For those of `packages` whose version comes from git."""


class Manifest(TypedDict):
    files: FileTable
    """The script, and the inputs of every task."""
    shards: list[str]
    """Hashes of JSON objects from item to FileTable. A task reads only the shard of its own item."""
    environment: FileTable
    """`env.py` with the PEP 723 block and `env.py.lock`, or a project's lock; empty without dependencies."""
    python: bool
    keep_logs: bool
    project: NotRequired[str]
    """The hash of a Project."""
    directory: NotRequired[str]
    """The workspace member in which the job runs. `files` are relative to it."""
    selection: NotRequired[dict[str, Any]]
    """The options `package`, `extras` and `groups`, which a service's update retains."""
    stored: NotRequired[StoredInputs]
    stored_names: NotRequired[list[str]]
    """The stored paths and the pattern as they were given."""
    output_to: NotRequired[str]
    """The launcher then fails a task whose only results are in its working directory."""
    reused: NotRequired[str]
    """The hash of the record of `run --reuse`. Only clients read it."""


class Order(TypedDict):
    """The order of the inputs' modification times. ORDER_VARIABLE or `order_name` gives its file."""

    ages: dict[str, int]
    """By path in the task's tree: 1 for the newest inputs, 2 for the next, and so on."""
    shards: list[str]
    """Empty, or the hashes of the ages of the inputs in each of the manifest's shards."""


def has_several_inputs(manifest: Manifest) -> bool:
    return len(manifest["files"]) > 1 or bool(manifest["shards"]) or "project" in manifest


def order_name(manifest_sha256: str, definition: str = "") -> str:
    """The name of the Order beside a manifest, for triggers and services.

    In their specs, another order would be another definition. The name expires like any hash.
    `definition` is `trigger/NAME` or `service/NAME`. Without it, all users of the manifest share the name.
    """
    suffix = f" for {definition}" if definition else ""
    return hashlib.sha256(f"order of {manifest_sha256}{suffix}".encode()).hexdigest()


def shard_of(item: str, shard_count: int) -> int:
    return zlib.crc32(item.encode()) % shard_count


def escape(user: str) -> str:
    """A user's name as one path component, without a `{}` that a node would replace."""
    return re.sub(r"[/{%]|^\.(?=\.?$)", lambda found: f"%{ord(found[0]):02X}", user)


def user_folder(user: str) -> str:
    return f"{JOBS_FOLDER}/{escape(user)}"


def logs_folder(user: str, task: str, attempt: int) -> str:
    return f"{user_folder(user)}/{LOGS_FOLDER}/{task.partition('.')[0]}/{task}-{attempt}"


def root_of(manifest_path: str) -> str:
    """The user's folder that holds a manifest."""
    return manifest_path.rsplit("/", 2)[0]


def pinned_folder(root: str, manifest_sha256: str) -> str:
    """One folder per manifest, so that the leader can tell which files are in use without reading any."""
    return f"{root}/pinned-{manifest_sha256[:16]}"


def task_folder(root: str, task: str) -> str:
    return f"{root}/runs/{task.partition('.')[0]}/{task}"


def packs_folder(checkpoint_folder: str, index_sha256: str) -> str:
    """The folder with a checkpoint's data. It stays the same when the index is renamed."""
    return f"{checkpoint_folder}/{PACKS_FOLDER}/{index_sha256[:16]}"


def task_ids(submission: str, count: int | None) -> list[str]:
    """The tasks of a submission; `count` is None unless it is an array."""
    return [submission] if count is None else [f"{submission}.{number}" for number in range(1, count + 1)]


def merge_tasks(reused: list[str | None], submitted: list[str]) -> list[str]:
    """The tasks of a flow's step in item order. The submitted ones fill the gaps between the reused ones."""
    rest = iter(submitted)
    return [*filter(None, [each or next(rest, None) for each in reused]), *rest]


def renewed_token_file(variable: str) -> str:
    """Where the agent puts this task's token after a rotation of the cluster secret; empty outside a task."""
    scratch = os.environ.get("RAFTOS_RESULT", "").rpartition("/")[0]
    return scratch and f"{scratch}{TOKENS_SUFFIX}/{variable}"
