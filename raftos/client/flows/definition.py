"""Reads and validates a flow's TOML file, and packages its steps. Blocks, and sends nothing."""

from __future__ import annotations

import glob
import graphlib
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgspec
from msgspec import Meta

from raftos.client.flows.records import STEP_NAME, Manifest, PlannedStep
from raftos.client.jobs.package import Package
from raftos.client.jobs.project import Project
from raftos.client.jobs.recipes import local_inputs, packaged_recipe
from raftos.client.jobs.submission import task_arguments, with_local_state
from raftos.client.options.keys import command_of, match_keys, parse_value, texts_of, words_of
from raftos.client.options.spec import build_spec, finished
from raftos.client.options.table import JOB_OPTIONS, options_of, to_arguments
from raftos.common.documents import parse_toml
from raftos.common.patterns import expand_local
from raftos.common.textinput import read_text
from raftos.errors import InvalidInput
from raftos.launcher.layout import STEPS_FOLDER
from raftos.state.domains.tasks import spec
from raftos.state.domains.tasks.pipeline_types import digest_of
from raftos.state.domains.tasks.types import MAX_NAME_BYTES, Submit

MAX_STEPS = 1_000
MAX_NAME_CHARACTERS = 100
MAX_FILE_BYTES = 4 << 20

Seconds = Annotated[float, Meta(ge=0.001, le=spec.MAX_TIME_MS // 1000)]
_OPTIONS = {option.name: option for option in options_of("flow")}
_JOB_OPTIONS = {option.name: option for option in JOB_OPTIONS if "flow" in option.kinds}
_NUMERIC_KEYS: dict[str, tuple[str, Any, str]] = {
    "memory-mib": ("memory", int, "MiB"),
    "time-limit-s": ("time-limit", Seconds, ""),
    "lost-after-s": ("lost-after", Seconds, ""),
}
"""Keys of flows only, with the unit in their name: the option, the type, and the unit to append."""
_SHARED_KEYS = ("project", "exclude", "package", "extra", "group")
"""Keys at the top of the file, which are the default of every step."""
_PLACEMENT = frozenset({
    "needs", "priority", "parallel", "retries", "losses", "preemptible", "exclude_nodes",
    "time_limit_s", "lost_after_s", "output_limit_bytes", "retry_delay_s", "max_failures",
})  # fmt: skip
"""Arguments that can change without affecting what a successful task returned."""

_CREDENTIAL_NAME = re.compile(
    r"(PASSWORD|PASSWD|SECRET|TOKEN|(API|ACCESS|PRIVATE|SECRET)_?KEY)\Z", re.IGNORECASE
)
_URL_WITH_PASSWORD = re.compile(r"://[^/:@\s]*:[^/@\s]+@")


class Step(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A `[steps.NAME]` table; docs/reference/flows.md describes the keys."""

    script: str | None = None
    args: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    after: tuple[str, ...] = ()
    each: tuple[str, ...] | str | dict[str, str] | None = None
    job: dict[str, Any] = {}
    """The job options, as arguments of `jobs.submit`."""
    options: dict[str, Any] = {}
    """The task options, as arguments of `tasks.submit`."""

    @property
    def source(self) -> str | None:
        return self.each["result"] if isinstance(self.each, dict) else None


@contextmanager
def _prefixed(place: str) -> Iterator[None]:
    """Prefix the message of an InvalidInput from the block with `place`."""
    try:
        yield
    except InvalidInput as error:
        raise InvalidInput(f"{place}: {error}") from error


class PlannedFlow(NamedTuple):
    """The manifest of a new run, and the files to stage for it."""

    manifest: Manifest
    contents: dict[str, bytes | Path]
    orders: dict[str, bytes]


def plan_flow(
    file: Path, folder: str, *, definition: str | None = None, notify: str | None = None
) -> PlannedFlow:
    """Plan a run from `folder`. Raises InvalidInput.

    `definition` is `trigger/NAME` for a trigger's plan, which depends only on contents.
    `notify` overrides the file's key.
    """
    is_scheduled = definition is not None
    try:
        text = read_text(file, MAX_FILE_BYTES)
    except OSError as error:
        raise InvalidInput(f"cannot read {file}: {error.strerror}") from error
    planned = []
    contents = dict[str, bytes | Path]()
    orders = dict[str, bytes]()
    hashes = dict[Path, str]()
    projects = dict[object, Project]()
    with _prefixed(str(file)):
        document = parse_toml(text)
        keys = match_keys(document, ["name", "notify", "steps", *_SHARED_KEYS], ("extra", "group"), {})
        title = document.get("name", "")
        if not isinstance(title, str) or len(title) > MAX_NAME_CHARACTERS:
            raise InvalidInput(f"`name` must be a string of at most {MAX_NAME_CHARACTERS} characters")
        room = document.get("notify") if notify is None else notify
        if room is not None and not (isinstance(room, str) and room):
            raise InvalidInput("`notify` must be the name of a chat room")
        shared = {key: document[keys[key]] for key in _SHARED_KEYS if key in keys}
        for name, step in _ordered_steps(document.get("steps", {}), shared).items():
            with _prefixed(f"step {name}"):
                package = _package(step, file, hashes, projects)
                planned.append(plan_step(name, step, package, folder, is_scheduled=is_scheduled))
                if any(each.name == step.source and (each.count or each.source) for each in planned):
                    raise InvalidInput(
                        f"`each` needs the result of a single task, but {step.source} is an array"
                    )
                contents.update(package.contents)
                orders.update(package.order_files(definition=definition))
    title = title or file.stem
    if room is not None:
        planned = [_with_notice(step, room, title) for step in planned]
    return PlannedFlow(Manifest(title, os.urandom(16).hex(), planned), contents, orders)


def _with_notice(step: PlannedStep, room: str, title: str) -> PlannedStep:
    """Give a step its flow's room and name, from which the cluster posts one message for all steps."""
    printable = "".join(each if each.isprintable() else " " for each in title)
    name = printable.encode()[:MAX_NAME_BYTES].decode(errors="ignore")
    return msgspec.structs.replace(step, arguments={**step.arguments, "notify": room, "name": name})


def plan_step(name: str, step: Step, package: Package, folder: str, *, is_scheduled: bool) -> PlannedStep:
    """Return a step's task arguments, with the digests by which a later run can reuse it."""
    arguments = task_arguments(package, folder, step.options)
    count = _checked_count(arguments, has_all_items=not (package.stored and package.stored.each_file))
    relevant = {key: value for key, value in arguments.items() if key not in {*_PLACEMENT, "argv", "items"}}
    if package.mentions("RAFTOS_TASK_COUNT"):
        relevant["count"] = count
    recipe = packaged_recipe(package, arguments)
    digest = digest_of(recipe, relevant, sorted(step.after), step.source)
    if not is_scheduled:
        arguments = with_local_state(arguments, package)
    if step.source:
        del arguments["items"]
        return PlannedStep(
            name,
            after=step.after,
            count=None,
            arguments=arguments,
            digest=digest,
            source=step.source,
            template=tuple(package.command),
            stored=package.stored,
            script_sha256=package.script_sha256,
        )
    uses_index = package.mentions("RAFTOS_TASK_INDEX")
    local = local_inputs(package)
    listed = () if package.stored and package.stored.each_file else package.items or ()
    items = tuple(
        digest_of(item, local.get(item), at if uses_index else None) for at, item in enumerate(listed)
    )
    return PlannedStep(
        name,
        after=step.after,
        count=count,
        arguments=arguments,
        digest=digest,
        item_digests=items,
        stored=package.stored,
        updates=package.updates,
        script_sha256=package.script_sha256,
        recipe=recipe,
    )


def _ordered_steps(tables: object, shared: dict[str, Any]) -> dict[str, Step]:
    """Parse and validate the `[steps.NAME]` tables, and return them in dependency order."""
    if not (isinstance(tables, dict) and all(isinstance(each, dict) for each in tables.values())):
        raise InvalidInput("write each step as a [steps.NAME] table")
    if not 1 <= len(tables) <= MAX_STEPS:
        raise InvalidInput(f"there are {len(tables):,} steps; write 1 to {MAX_STEPS:,} [steps.NAME] tables")
    steps = {}
    for name, table in tables.items():
        with _prefixed(f"step {name}"):
            if not re.match(STEP_NAME, name):
                raise InvalidInput("a name has 1 to 40 letters, digits, `_` and `-`")
            defaults = {key: value for key, value in shared.items() if f"{key}s" not in table}
            step = steps[name] = _read_step({**defaults, **table})
            if step.source is not None and step.source not in step.after:
                raise InvalidInput(f"`each` takes the result of {step.source!r}, so `after` must name it")
            if unknown := [each for each in steps[name].after if each not in tables]:
                raise InvalidInput(f"`after` names {unknown[0]!r}, which is not a step")
    sorter = graphlib.TopologicalSorter({name: step.after for name, step in steps.items()})
    try:
        return {name: steps[name] for name in sorter.static_order()}
    except graphlib.CycleError as error:
        raise InvalidInput(f"the steps form a cycle: {' -> '.join(error.args[1])}") from error


def _read_step(table: dict[str, Any]) -> Step:
    """Parse one step's table into its own keys and its task options. Raises InvalidInput."""
    own = [field for field in Step.__struct_fields__ if field not in {"job", "options"}]
    known = _OPTIONS | _JOB_OPTIONS
    repeatable = [name for name, option in known.items() if option.shape != "one"]
    aliases = {key: name for key, (name, _, _) in _NUMERIC_KEYS.items()}
    fields = {}
    job = {}
    values = {}
    for name, key in match_keys(table, [*own, *known], repeatable, aliases).items():
        value = table[key]
        if name in own:
            fields[name] = _read_field(name, key, value)
            continue
        if option := _JOB_OPTIONS.get(name):
            job[option.argument] = parse_value(option, key, value)
            continue
        if numeric := _NUMERIC_KEYS.get(key.replace("_", "-")):
            try:
                value = f"{msgspec.convert(value, numeric[1])}{numeric[2]}"
            except msgspec.ValidationError:
                raise InvalidInput(f"`{key}` must be a number in range; `{name}` takes a unit") from None
        if (name, value) != ("gpu", 0):
            values[name] = parse_value(_OPTIONS[name], key, value)
    if values.get("cpu") == 0:
        raise InvalidInput("`cpu` must be at least 0.001")
    resources = dict(values.pop("resource", ()))  # In a flow, these override `cpu`, `memory` and `gpu`.
    options = to_arguments({_OPTIONS[name]: value for name, value in values.items()})
    _reject_credentials(options.get("env", {}))
    options["needs"] = {
        name: amount for name, amount in (options.get("needs", {}) | resources).items() if amount
    }
    return msgspec.convert({**fields, "job": job, "options": {**options, "quote": "always"}}, Step)


def _reject_credentials(env: dict[str, str]) -> None:
    """Raise InvalidInput for an evident credential. Unlike a task's variables, a step's are staged."""
    for name, value in env.items():
        if (value and _CREDENTIAL_NAME.search(name)) or _URL_WITH_PASSWORD.search(value):
            raise InvalidInput(
                f"{name} looks like a credential, and other users may read `env`; store it with "
                "`raftos secret set` and name it in `secrets`, or set it in the command if it is public"
            )


def _read_field(name: str, key: str, value: Any) -> object:
    """Return the value of a key that is not an option. Raises InvalidInput."""
    if name == "script":
        return texts_of(key, value, repeatable=False)[0]
    if name == "command":
        return command_of(key, value)
    if name == "each" and isinstance(value, str | dict):
        if isinstance(value, dict) and ([*value] != ["result"] or not isinstance(value["result"], str)):
            raise InvalidInput('write `each` as a list, a glob like "in/*.csv", or { result = "STEP" }')
        return value
    words = words_of(key, [value] if name == "after" and isinstance(value, str) else value)
    if name == "each" and not 1 <= len(words) <= spec.MAX_ARRAY:
        raise InvalidInput(f"`each` has {len(words):,} items; list 1 to {spec.MAX_ARRAY:,}, or omit it")
    if name == "after" and len(words) > spec.MAX_AFTER:
        raise InvalidInput(f"`after` names {len(words):,} steps, and the limit is {spec.MAX_AFTER:,}")
    return words


def _package(
    step: Step,
    file: Path,
    hashes: dict[Path, str],
    projects: dict[object, Project],
) -> Package:
    """Package a step's script or command with its inputs. Raises InvalidInput."""
    if sum(map(bool, (step.script, step.job.get("module"), step.command))) != 1 or (
        step.command and step.args
    ):
        raise InvalidInput("give either `script` or `module`, with optional `args`, or `command`")
    inputs = step.job.get("inputs", ())
    items = step.each
    if isinstance(items, str):
        inputs = (*inputs, "{}")
        items = tuple(expand_local(items, file.parent))
        if not items:
            raise InvalidInput(f"`each` matches no file: {step.each!r}")
    elif isinstance(items, dict):  # It stands for the items until they are known.
        items = (f"{STEPS_FOLDER}/{step.source}",)
    exclude = [*step.job.get("exclude", ()), *_own_pattern(file, step.job.get("project"))]
    package = Package.with_options(
        step.script or None,
        step.args or step.command,
        {**step.job, "inputs": inputs, "exclude": exclude},
        items=items,
        directory=file.parent,
        hashes=hashes,
        provided=tuple(f"{STEPS_FOLDER}/{name}" for name in step.after),
        projects=projects,
        task=step.options,
    )
    reserved = {STEPS_FOLDER + end for name in step.after for end in ("", f"/{name}", f"/{name}.json")}
    for name in (*package.sources, *package.project_files):
        if "/".join(name.split("/")[:2]) in reserved:
            raise InvalidInput(f"the input {name} is where an earlier step's outputs go; move it")
    return package


def _own_pattern(file: Path, project: str | None) -> list[str]:
    """Return the pattern that excludes the flow's file from its project, if it is inside.

    Otherwise every edit of that file would change the inputs of all steps.
    """
    if not project:
        return []
    directory = file.parent.resolve()
    root = (directory / project).resolve()
    if not directory.is_relative_to(root):
        return []
    return ["/" + glob.escape((directory.relative_to(root) / file.name).as_posix())]


def _checked_count(arguments: dict[str, Any], *, has_all_items: bool) -> int | None:
    """Return the size of a step's array.

    Applies the cluster's checks now, before an earlier step is submitted.
    """
    items = arguments.get("items", ())
    together = arguments.get("together", 1)
    if items and "count" in arguments:
        raise InvalidInput("`count` and `each` are mutually exclusive")
    count: int | None = len(items) or arguments.get("count") or (together if together > 1 else None)
    if has_all_items and (count or 1) % together:
        raise InvalidInput(f"the number of tasks must be a multiple of `together`, {together}")
    for item in items:
        spec.check_argument_size(item)
    if max(count or 1, arguments.get("parallel", 1)) > spec.MAX_ARRAY:
        raise InvalidInput(f"`count`, `together` and `parallel` are at most {spec.MAX_ARRAY:,}")
    Submit(
        finished(build_spec("flow", spec.Spec(arguments["argv"]), arguments)),
        count=together,
        together=together,
        parallel=arguments.get("parallel"),
    ).validate()
    return count
