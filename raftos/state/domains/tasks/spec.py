"""The specification of a task: its id, its command, and its requirements on a node.

**Ids.** A submission's id is the revision at which it was submitted: `812`. A single task has the same id;
the tasks of an array are `812.1`, `812.2` and so on. Tables and internal commands use one integer,
`submission << 20 | number`, in which a single task has the number 0.

**Needs** are integer amounts of named resources, of which each node has a capacity: `cpu` in thousandths of a
core, `memory` in bytes, `gpu` and any other name as counts. A task that omits `cpu` needs one core.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Annotated, Literal

import msgspec

from raftos.common.limits import MAX_RESULT_BYTES as MAX_RESULT_BYTES
from raftos.errors import InvalidInput, TooLarge
from raftos.levels import (
    CONTAINERS_SINCE,
    EXCLUDED_NODES_SINCE,
    FAILURE_NOTICES_SINCE,
    FAILURE_OPTIONS_SINCE,
    JOB_TYPES_SINCE,
    KEEP_LOGS_SINCE,
    LAUNCHER_TOKENS_SINCE,
    OUTPUT_FOLDERS_SINCE,
    PAUSE_SINCE,
    PREEMPTION_SINCE,
    PRINCIPALS_SINCE,
    RESULTS_SINCE,
    SECRET_FILES_SINCE,
    SECRETS_SINCE,
    STOP_OPTIONS_SINCE,
    TASK_OUTPUT_SINCE,
    TASKS_SINCE,
)
from raftos.state.command import MAX_ROWS, described
from raftos.state.compat.messages import reworded
from raftos.state.domains.tasks import job_commands
from raftos.state.domains.tasks.job_types import Job as Job
from raftos.state.features import required_level, since
from raftos.state.limits import check_count, check_name, check_number, check_text, shown

# Limits on the size and number of submitted tasks

MAX_SPEC_BYTES = 128 * 1024
"""The maximum total size of a task's command, environment and working directory."""
MAX_TEXT_BYTES = 256
"""The maximum size of an idempotency key, a label, or the name of a resource or port."""
MAX_PATH_BYTES = 255
MAX_ITEM_BYTES = 4 * 1024
MAX_ITEMS_BYTES = 1024 * 1024
MAX_NAMES = 64
"""The maximum number of resource requests, of labels, and of ports of one task."""
MAX_AFTER = 100
MAX_COUNT = MAX_ROWS
"""The maximum number of tasks in one submit command; a larger task array takes several commands."""
MAX_ARRAY = 2**20 - 1
MAX_KEPT = 1_000_000
MAX_REASON_BYTES = 1024
KILLED = "cancelled by force"
"""The `reason` of a stopping task that gets no stop timeout. It is stored, so it never changes."""
PREEMPTED = "preempted by "
"""The prefix of the `reason` of an attempt that was stopped to make room for other work."""
WAS_PAUSED = "it was paused"
RESULT_DROPPED = "its result was dropped"
"""The prefix of the `reason` of a task that succeeded, but whose result could not be stored."""
COMMIT_VARIABLE = "RAFTOS_GIT_COMMIT"
"""The only variable whose value `tasks.show` returns."""
ORDER_VARIABLE = "RAFTOS_JOB_ORDER"
"""Repeats `launcher/layout.py`. It is part of a job's files, so lists of variables omit it."""
DEFAULT_OUTPUT_BYTES = 16 << 20
LARGE_OUTPUT_BYTES = 1 << 30
MAX_OUTPUT_BYTES = 8 << 30
DEFAULT_PRIORITY = 50
MAX_PRIORITY = 100
MAX_RETRIES = 1_000
MAX_TIME_MS = 10 * 365 * 24 * 3_600_000
DEFAULT_STOP_TIMEOUT_MS = 10_000
MAX_STOP_TIMEOUT_MS = 24 * 3_600_000
MAX_OUTPUT_ENTRIES = 10_000
"""The files and empty folders that one task stores in `output_to`. Other writes wait for that copy."""
REUSED_JOBS_VARIABLE = "RAFTOS_JOB_REUSES"
"""The jobs, separated by commas, whose tasks a job reuses. It must keep their results in `output_to`."""
MAX_PIPELINE_NAME_BYTES = 1024
"""A pipeline's name can have those of a flow, a step and a project."""
MAX_BULK = 1_000
"""The maximum number of tasks that one scheduler command, such as `tasks.assign`, may name."""
CORE = 1_000
"""One core in units of the resource `cpu`; also a task's default CPU requirement."""

KEEP_MS = 24 * 3_600_000
"""How long a finished task submission is retained, in milliseconds. Its idempotency key deduplicates new
submissions for the same time.
"""
ARCHIVE_MS = 7 * KEEP_MS
"""How long jobs and their outputs, failed tasks and kept logs are retained instead."""
KEEP_TASKS = 100_000
"""Above this many stored tasks, the oldest finished submissions without an idempotency key are deleted
early.
"""
LEAST_MS = 10 * 60_000
"""The minimum retention of a finished task submission, so that clients can fetch its results. This minimum is
divided by ten once the cluster stores half of the maximum number of tasks.
"""

PENDING, ASSIGNED, RUNNING, STOPPING, SUCCEEDED, FAILED, CANCELLED = range(7)
"""The values of the column `tasks.state`. Values below `SUCCEEDED` mean that the task is unfinished."""

NUMBER_BITS = 20
NUMBER_MASK = (1 << NUMBER_BITS) - 1


def name_of(task: int) -> str:
    """Return the name, such as `812` or `812.17`, of an integer task id."""
    number = task & NUMBER_MASK
    return f"{task >> NUMBER_BITS}.{number}" if number else str(task >> NUMBER_BITS)


@lru_cache(100_000)  # Cached because agents name all their tasks in every heartbeat.
def task_of(name: str) -> int:
    """Return the integer id of a task name such as `812.17`. Raises ValueError if it is malformed."""
    submission, dot, number = name.partition(".")
    if not (submission.isascii() and submission.isdecimal() and len(submission) <= 13):
        raise ValueError(name)
    if dot and not (number.isascii() and number.isdecimal() and 1 <= len(number) <= 7 and int(number)):
        raise ValueError(name)
    found = int(number) if dot else 0
    if found > MAX_ARRAY:
        raise ValueError(name)
    return int(submission) << NUMBER_BITS | found


def rank_of(task: int, together: int) -> int:
    """Return a task's position, from 0, in its gang of `together` tasks that are scheduled together."""
    return ((task & NUMBER_MASK) - 1) % together


# The task specification: the command to run, and what it requires of a node

Id = Annotated[
    str,
    described("A submission (`812`), or one task of an array (`812.17`).", minLength=1, examples=["812"]),
]
Access = Literal["viewer", "user"]
StopSignal = Literal["TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH"]
StopTarget = Literal["all", "main"]
OnDisconnect = Literal["stop", "pause"]
Needs = Annotated[
    dict[str, int],
    described(
        "The required resources, by name: `cpu` in thousandths of a core (1000 unless given), `memory` in "
        "bytes, `gpu` and any other name as counts.",
        maxProperties=MAX_NAMES,
    ),
]
Where = Annotated[
    dict[str, str],
    described("The labels a node must have; `node` is the label with its name.", maxProperties=MAX_NAMES),
]


class Spec(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A command and its requirements; all tasks of an array share it."""

    argv: Annotated[
        tuple[str, ...],
        described(
            "The command and its arguments; `{}` in them is replaced by the task's item. "
            "It may be empty only with `image`.",
            examples=[["hostname"]],
        ),
    ]
    env: Annotated[
        dict[str, str], described("Additional environment variables. Responses and events omit the values.")
    ] = {}
    cwd: Annotated[str | None, described("The working directory; a private one by default.")] = None
    needs: Needs = {}
    where: Where = {}
    ports: Annotated[
        tuple[str, ...],
        described("The names of the task's ports; its node picks the numbers.", maxItems=MAX_NAMES),
    ] = ()
    time_limit_ms: Annotated[
        int | None, described("The time limit, after which the task is stopped.", minimum=1)
    ] = None
    retries: Annotated[
        int, described("The maximum number of retries after a failure.", minimum=0, maximum=MAX_RETRIES)
    ] = 0
    losses: Annotated[
        int,
        described("The maximum number of reruns after its node is lost.", minimum=0, maximum=MAX_RETRIES),
    ] = 3
    lost_after_ms: Annotated[
        int | None,
        described(
            "How long its node may be unresponsive before an attempt counts as lost; at least and by "
            "default `down_after_ms`. A node that is cut off stops the attempt after 80% of this time."
        ),
    ] = None
    output_limit_bytes: Annotated[
        int | None,
        described(
            "How much of an attempt's latest output its node keeps; 16 MiB by default.",
            minimum=DEFAULT_OUTPUT_BYTES,
            maximum=MAX_OUTPUT_BYTES,
        ),
        since(TASK_OUTPUT_SINCE),
    ] = None
    large_output: Annotated[
        bool,
        described("A hint: nodes that support it raise the default of `output_limit_bytes` to 1 GiB."),
        since(TASK_OUTPUT_SINCE),
    ] = False
    access: Annotated[
        Access | None,
        described("Give each attempt a token with at most this role, in `RAFTOS_TOKEN`."),
        since(PRINCIPALS_SINCE),
    ] = None
    secrets: Annotated[
        dict[str, str],
        described("Environment variables, each with the name of the secret that gives its value."),
        since(SECRETS_SINCE),
    ] = {}
    image: Annotated[
        str | None,
        described("Run the command in a container of this image; admins only."),
        since(CONTAINERS_SINCE),
    ] = None
    stop_signal: Annotated[
        StopSignal | None,
        described("The signal that stops it; by default the image's, or TERM."),
        since(STOP_OPTIONS_SINCE),
    ] = None
    stop_timeout_ms: Annotated[
        int, described("The time from that signal to SIGKILL.", minimum=1), since(STOP_OPTIONS_SINCE)
    ] = DEFAULT_STOP_TIMEOUT_MS
    stop_target: Annotated[
        StopTarget,
        described("Whether the signal goes to the whole process group, or to the main process."),
        since(STOP_OPTIONS_SINCE),
    ] = "all"
    secret_files: Annotated[
        dict[str, str],
        described("Paths, each with the secret that it holds: absolute in a container, else relative."),
        since(SECRET_FILES_SINCE),
    ] = {}
    launcher_token: Annotated[
        bool,
        described("If it is a job, give the launcher its own token, limited to the job's files."),
        since(LAUNCHER_TOKENS_SINCE),
    ] = False
    on_disconnect: Annotated[
        OnDisconnect | None,
        described("Whether an attempt is stopped or frozen when its lease ends; see `tasks.defaults`."),
        since(PAUSE_SINCE),
    ] = None
    keep_logs: Annotated[
        bool, described("Copy its output to the file store, to outlive its node."), since(KEEP_LOGS_SINCE)
    ] = False
    preemptible: Annotated[
        bool | None,
        described(
            "It may use any idle capacity, and is stopped for work that goes first; see `tasks.defaults`."
        ),
        since(PREEMPTION_SINCE),
    ] = None
    exclude_nodes: Annotated[
        tuple[str, ...],
        described("The names of nodes on which it must not run.", maxItems=MAX_NAMES),
        since(EXCLUDED_NODES_SINCE),
    ] = ()
    retry_delay_ms: Annotated[
        int | None,
        described("A fixed delay before each retry, instead of the backoff.", minimum=0),
        since(FAILURE_OPTIONS_SINCE),
    ] = None
    max_failures: Annotated[
        int | None,
        described("Once this many tasks of a fully submitted array have failed, cancel the rest.", minimum=1),
        since(FAILURE_OPTIONS_SINCE),
    ] = None
    output_to: Annotated[
        str | None,
        described("For a job: the folder in the file store that gets each successful task's outputs."),
        since(OUTPUT_FOLDERS_SINCE),
    ] = None
    notify: Annotated[
        str | None,
        described("The chat room that gets one message if the work fails."),
        since(FAILURE_NOTICES_SINCE),
    ] = None
    job: Annotated[
        Job | None,
        described("What it is, unless it is a plain command. The member puts the launcher before `argv`."),
        since(JOB_TYPES_SINCE),
    ] = None

    @property
    def has_launcher_token(self) -> bool:
        """Whether it is a job whose launcher gets a token of its own.

        A service without a script keeps `launcher_token` too, so that adding one grants no access.
        """
        return self.launcher_token and self.has_manifest

    @property
    def has_manifest(self) -> bool:
        """Whether it is a job whose manifest is in a job folder."""
        return job_commands.names_manifest(self.argv)

    @property
    def is_sensitive(self) -> bool:
        """Whether its tasks get secrets or credentials."""
        return bool(self.access or self.has_launcher_token or self.secret_names)

    @property
    def secret_names(self) -> list[str]:
        """The secrets of its variables and files, sorted."""
        return sorted({*self.secrets.values(), *self.secret_files.values()})


def job_of(spec: Spec) -> Job | None:
    """Return the job that a spec runs; None for a plain command."""
    return spec.job or job_commands.decode(spec.argv)


def defined_command(job: Job | None, argv: tuple[str, ...]) -> tuple[str, ...]:
    """Return a command as its user has written it. For a driver, that is the work which it submits."""
    if job is None:
        return argv
    if job.role == "trigger_driver":
        return job.command or ("flow", *filter(None, [job.flow]))
    return ("flow", job.run) if job.role == "flow_driver" else job_commands.program_in(argv)


def with_launcher(spec: Spec, level: int) -> Spec:
    """Return a job's spec with its whole command, as a cluster of feature level `level` stores it."""
    if spec.job is None:
        return spec
    has_launcher = job_commands.decode(spec.argv) is not None
    if not has_launcher:
        spec = msgspec.structs.replace(spec, argv=job_commands.encode(spec.job, spec.argv))
    if level >= JOB_TYPES_SINCE or (spec.job and spec.job.updates):  # That is rejected, and not ignored.
        return spec
    return msgspec.structs.replace(spec, job=None)


def amount_of(name: str, amount: int) -> str:
    """Format an amount of a resource for display, such as `2 cores`."""
    if name == "cpu":
        return f"{amount / CORE:g} cores"
    return f"{amount / 2**20:g} MiB of memory" if name == "memory" else f"{amount} {name}"


def port_variable(name: str, kind: str = "PORT") -> str:
    """Return the name of the environment variable that gives a task the number of its port `name`."""
    return f"RAFTOS_TASK_{kind}_{name.upper().replace('-', '_')}"


def without_hints(spec: Spec, level: int = TASKS_SINCE) -> Spec:
    """Return the spec without the options that feature level `level` predates and does not need.

    `large_output` is only a hint, `job` can be decoded from the command, and such a level always stops a
    disconnected task and preempts none.
    """
    if spec.job is not None and level < JOB_TYPES_SINCE:
        spec = msgspec.structs.replace(spec, job=None)
    if spec.preemptible is False and level < PREEMPTION_SINCE:
        spec = msgspec.structs.replace(spec, preemptible=None)
    if spec.on_disconnect == "stop" and level < PAUSE_SINCE:
        spec = msgspec.structs.replace(spec, on_disconnect=None)
    if spec.large_output and level < TASK_OUTPUT_SINCE:
        return msgspec.structs.replace(spec, large_output=False)
    return spec


def agent_spec(spec: Spec, level: int = TASKS_SINCE) -> Spec:
    """Return the spec for a node of feature level `level`, without the options that only members need."""
    if spec.exclude_nodes or spec.max_failures or spec.retry_delay_ms is not None:
        spec = msgspec.structs.replace(spec, exclude_nodes=(), max_failures=None, retry_delay_ms=None)
    if spec.notify is not None:
        spec = msgspec.structs.replace(spec, notify=None)
    return without_hints(spec, level)


def agent_level(spec: Spec) -> int:
    """Return the lowest feature level (protocol version) that a node must support to run `spec`."""
    if spec.job and spec.job.updates:  # An older driver would run every item.
        return RESULTS_SINCE
    return max(TASKS_SINCE, required_level(agent_spec(spec)))


def check_spec(spec: Spec) -> None:
    """Validate a task's command, resources and options. Raises InvalidInput, TooLarge."""
    if spec.image is not None:
        _check_image(spec.image, spec)
    elif not spec.argv or not spec.argv[0]:
        raise InvalidInput("there is no command; name a program and its arguments")
    size_bytes = sum(map(len, (*spec.argv, *spec.env, *spec.env.values(), spec.cwd or "")))
    if size_bytes > MAX_SPEC_BYTES:
        raise TooLarge(
            reworded(
                "spec_size",
                "the command and environment have {size} characters, and the limit is {limit}; put "
                "large values in a file",
                size=size_bytes,
                limit=MAX_SPEC_BYTES,
            )
        )
    for argument in spec.argv:
        _check_argument("command", argument)
    for name, value in spec.env.items():
        check_name("name of a variable", name, MAX_TEXT_BYTES)
        if "=" in name:
            raise InvalidInput(f"the name of a variable, {shown(name)}, has a `=` in it")
        _check_argument(f"value of {shown(name)}", value)
    _check_argument("folder", spec.cwd or "")
    _check_demands(spec)
    _check_secrets(spec)
    if spec.exclude_nodes:
        _check_excluded(spec)
    if spec.secret_files:
        _check_secret_files(spec)
    check_number("stop_timeout_ms", spec.stop_timeout_ms, 1, MAX_STOP_TIMEOUT_MS)
    if spec.time_limit_ms is not None:
        check_number("time_limit_ms", spec.time_limit_ms, 1, MAX_TIME_MS)
    if spec.lost_after_ms is not None:
        check_number("lost_after_ms", spec.lost_after_ms, 1, MAX_TIME_MS)
    if spec.output_limit_bytes is not None:
        check_number("output_limit_bytes", spec.output_limit_bytes, DEFAULT_OUTPUT_BYTES, MAX_OUTPUT_BYTES)
    _check_failure_options(spec)
    _check_output_folder(spec)
    _check_job(spec)


def _check_job(spec: Spec) -> None:
    """Reject a job that its command contradicts, so that every reader of either finds the same."""
    job = spec.job
    if job is None:
        return
    decoded = job_commands.decode(spec.argv)
    if decoded is None or decoded.manifest != job.manifest or not spec.has_manifest:
        raise InvalidInput("`job.manifest` must be the manifest of the command; use `raftos run`")
    is_other_driver = (decoded.role, spec.argv) != (job.role, job_commands.encode(job))
    if (job.is_driver or decoded.is_driver) and is_other_driver:
        raise InvalidInput(f"the command is not that of a {job.role}; omit `argv` or `job.role`")
    if (job.command or job.flow) and job.role != "trigger_driver":
        raise InvalidInput("only a trigger's driver has `job.command` or `job.flow`; omit them")
    texts = [job.run, job.step, job.flow, job.each_file, job.script_sha256, *job.command]
    if job.recipe:
        texts += msgspec.structs.astuple(job.recipe)
    if sum(map(len, texts)) > MAX_SPEC_BYTES:
        raise TooLarge(f"`job` has more than {MAX_SPEC_BYTES} characters; put large values in a file")
    if job.batch:
        check_name("name of the job", job.batch.name, MAX_PIPELINE_NAME_BYTES)
        check_number("as_of", job.batch.as_of, 1)


def _check_output_folder(spec: Spec) -> None:
    if spec.output_to is not None and not spec.has_manifest:
        raise InvalidInput("only a job has outputs to store; use `raftos run`, or give a script")


def _check_failure_options(spec: Spec) -> None:
    check_number("retries", spec.retries, 0, MAX_RETRIES)
    check_number("losses", spec.losses, 0, MAX_RETRIES)
    if spec.retry_delay_ms is not None:
        check_number("retry_delay_ms", spec.retry_delay_ms, 0, MAX_TIME_MS)
    if spec.max_failures is not None:
        check_number("max_failures", spec.max_failures, 1, MAX_ARRAY)
    if spec.notify is not None:
        check_name("room to notify", spec.notify, MAX_TEXT_BYTES)


def check_no_notify(spec: Spec) -> None:
    """Raise InvalidInput if a service or session, which has no end to report, names a room."""
    if spec.notify is not None:
        raise InvalidInput("`notify` is for tasks, jobs, flows and triggers; omit it")


def check_id(name: str, *, whole: bool = False) -> None:
    """Raise InvalidInput unless `name` is a task id; with `whole`, that of a submission."""
    try:
        task = task_of(name)
    except ValueError:
        raise InvalidInput(
            reworded(
                "task_id",
                "{id} is not a task id; write it like 812, or 812.17 for one task of an array",
                id=shown(name),
            )
        ) from None
    if whole and task & MAX_ARRAY:
        raise InvalidInput(f"{shown(name)} is one task of an array; name the whole array, without the dot")


def _check_argument(what: str, text: str) -> None:
    """Reject NUL, which would truncate the argument in `exec`. Line breaks are allowed.

    Surrogates stand for bytes that are not UTF-8. They cannot be encoded, so only a client meets them.
    """
    if not text.isascii() and re.search("[\ud800-\udfff]", text):
        raise InvalidInput(f"the {what} is not valid UTF-8; convert it, or rename the file that it names")
    if "\0" in text:
        raise InvalidInput(f"the {what} contains a NUL character; leave it out")


def _check_image(image: str, spec: Spec) -> None:
    if not re.fullmatch("[A-Za-z0-9][A-Za-z0-9._:/@-]{0,511}", image):
        raise InvalidInput(f"{shown(image)} is not an image name, like docker.io/library/redis:7")
    if spec.needs.get("gpu"):
        raise InvalidInput("GPUs are not passed into containers; omit the image or the GPUs")


def _check_secrets(spec: Spec) -> None:
    check_count("secrets", len(spec.secrets), 0, MAX_NAMES)
    for variable, name in spec.secrets.items():
        check_name("secret's name", name, MAX_TEXT_BYTES)
        if len(variable) > MAX_TEXT_BYTES or not re.fullmatch("[A-Za-z_][A-Za-z0-9_]*", variable):
            raise InvalidInput(
                f"the secret {shown(name)} needs a valid variable: write NAME=VARIABLE, with letters, `_` "
                "and, after the first character, digits"
            )
        is_credential = spec.access is not None and variable in {"RAFTOS_TOKEN", "RAFTOS_ENDPOINTS"}
        if variable in spec.env or variable.startswith("RAFTOS_TASK_") or is_credential:
            raise InvalidInput(f"{variable} is already set for this task; give the secret another variable")


def _check_secret_files(spec: Spec) -> None:
    check_count("secret files", len(spec.secret_files), 0, MAX_NAMES)
    if spec.cwd is not None and spec.image is None:
        raise InvalidInput("secret files are put in the task's private directory; omit --cwd")
    for path, name in spec.secret_files.items():
        check_name("secret's name", name, MAX_TEXT_BYTES)
        check_mount_path("secret file", path, is_absolute=spec.image is not None)
        if any(other.startswith(f"{path}/") for other in spec.secret_files):
            raise InvalidInput(f"{shown(path)} cannot be both a secret file and a directory")


def check_mount_path(what: str, path: str, *, is_absolute: bool) -> None:
    """Check a path in a container, or one below a task's directory. podman splits at `:` and `,`."""
    check_name(f"path of a {what}", path, MAX_PATH_BYTES)
    parts = path.removeprefix("/").split("/")
    if path.startswith("/") != is_absolute:
        place = "absolute in a container" if is_absolute else "relative to the task's directory"
        raise InvalidInput(f"the path of a {what} must be {place}, and {shown(path)} is not")
    if {"", ".", ".."}.intersection(parts) or {":", ","}.intersection(path) or parts[0].startswith(".raftos"):
        raise InvalidInput(
            f"the path {shown(path)} must not contain `:`, `,` or an empty, `.` or `..` component, "
            "or start with `.raftos`"
        )


def _check_excluded(spec: Spec) -> None:
    check_count("excluded nodes", len(spec.exclude_nodes), 0, MAX_NAMES)
    for name in spec.exclude_nodes:
        check_name("name of a node", name, MAX_TEXT_BYTES)
        if name == spec.where.get("node"):
            raise InvalidInput(f"the node {shown(name)} is both required and excluded; omit one option")


def _check_demands(spec: Spec) -> None:
    """Validate a task's resource requests, labels and port names."""
    check_count("needs", len(spec.needs), 0, MAX_NAMES)
    check_count("labels", len(spec.where), 0, MAX_NAMES)
    check_count("ports", len(spec.ports), 0, MAX_NAMES)
    for name, amount in spec.needs.items():
        check_name("name of a resource", name, MAX_TEXT_BYTES)
        check_number(name, amount, 0)
    for label, value in spec.where.items():
        check_name("label", label, MAX_TEXT_BYTES)
        check_text(f"label {shown(label)}", value, MAX_TEXT_BYTES)
    for name in spec.ports:
        check_name("name of a port", name, MAX_TEXT_BYTES)
    if len(set(spec.ports)) < len(spec.ports):
        raise InvalidInput("two ports have the same name; give each its own")


def check_items(count: int | None, items: tuple[str, ...]) -> None:
    """Validate the size of an array, which is given as a count or as items."""
    if count is not None and items:
        raise InvalidInput("give `count` or `items`, not both")
    if count is not None:
        check_number("count", count, 1, MAX_COUNT)
    check_count("items", len(items), 0, MAX_COUNT)
    for item in items:
        check_argument_size(item)
    if sum(map(len, items)) > MAX_ITEMS_BYTES:
        raise TooLarge(f"the items have over {MAX_ITEMS_BYTES} characters together; send them in parts")


def check_argument_size(item: str) -> None:
    _check_argument("item", item)
    if len(item) > MAX_ITEM_BYTES:
        raise TooLarge(f"an item has {len(item)} characters, at most {MAX_ITEM_BYTES} are allowed")
