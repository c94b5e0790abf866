"""Builds a task's `Spec` from the keyword arguments of the SDK."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, TypedDict

from msgspec.structs import replace

from raftos.client.arguments import Duration
from raftos.client.machines import absolute_cwd
from raftos.client.options.table import Kind, options_of
from raftos.client.options.values import parse_signal
from raftos.client.secrets import secret_paths, secret_variables
from raftos.errors import InvalidInput
from raftos.launcher.layout import JOBS_FOLDER, PROGRAM
from raftos.state.domains.tasks.spec import Access, OnDisconnect, Spec, StopTarget

AccessOption = Access | Literal["none"]


def _stop_signal(value: object) -> str:
    try:
        return parse_signal(str(getattr(value, "name", value)))
    except ValueError as error:
        raise InvalidInput(str(error)) from None


def node_names(lists: Sequence[str]) -> tuple[str, ...]:
    return tuple(name.strip() for each in lists for name in each.split(","))


_CONVERSIONS: Mapping[str, Callable[[Any], Any]] = {
    "cwd": absolute_cwd,
    "exclude_nodes": node_names,
    "ports": tuple,
    "secrets": secret_variables,
    "secret_files": secret_paths,
    "stop_signal": _stop_signal,
}


class TaskOptions(TypedDict, total=False):
    """The options that everything with a command accepts; `tasks.submit` describes them."""

    env: Mapping[str, str]
    secrets: Sequence[str]
    cpu: float | str
    memory: int | str
    gpu: int
    needs: Mapping[str, int]
    where: Mapping[str, str]
    cwd: str
    access: AccessOption
    image: str
    time_limit_s: Duration
    lost_after_s: Duration
    output_limit_bytes: int | str
    secret_files: Sequence[str]
    stop_signal: str
    stop_timeout_s: Duration
    stop_target: StopTarget
    on_disconnect: OnDisconnect


def build_spec(kind: Kind, base: Spec, arguments: Mapping[str, Any]) -> Spec:
    """`base` with the arguments that apply to `kind` and are not None. Mappings are merged.

    `access="none"` is recorded as `launcher_token`.
    Raises InvalidInput, but leaves the validation of values to the command.
    """
    changes = {}
    for option in options_of(kind):
        if option.field is None or (value := arguments.get(option.argument)) is None:
            continue
        if option.field.endswith("_ms"):
            value = round(value * 1000)
        elif convert := _CONVERSIONS.get(option.field):
            value = convert(value)
        if isinstance(current := getattr(base, option.field), dict):
            try:
                value = current | dict(value)
            except (TypeError, ValueError):
                raise InvalidInput(f"`{option.argument}` must be a mapping of names to values") from None
        changes[option.field] = value
    if changes.get("access") == "none":
        changes.update(access=None, launcher_token=True)
    spec = replace(base, **changes)
    if not spec.image:  # A container starts despite such a name, so existing programs may pass one.
        check_port_names(spec.ports)
    return spec


def finished(spec: Spec) -> Spec:
    """The spec with a token for the job launcher, if that cannot use the program's."""
    is_job = spec.argv[:1] == (PROGRAM,) and "".join(spec.argv[1:2]).startswith(f"{JOBS_FOLDER}/")
    return replace(spec, launcher_token=True) if is_job and (spec.access == "viewer" or spec.image) else spec


def check_port_names(names: Sequence[str]) -> None:
    """Raises InvalidInput for `NAME=NUMBER`, which the node could not turn into a variable."""
    for name in names:
        if "=" in str(name):
            raise InvalidInput(
                f"the port {name!r} has a number, which only a service can set; give only a name"
            )


def given_options(known: type, argv: Sequence[str], options: Mapping[str, Any]) -> dict[str, Any]:
    """The options that are not None. Raises TypeError for one that the TypedDict `known` lacks."""
    if unknown := options.keys() - known.__annotations__.keys():
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
    if isinstance(argv, str):
        raise InvalidInput("pass the command as a list of arguments, not as one string")
    return {name: value for name, value in options.items() if value is not None}
