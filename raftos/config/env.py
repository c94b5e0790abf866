"""Settings from the environment: `log_level` is `RAFTOS_LOG_LEVEL`.

Names and types are derived from `Config` and `AgentConfig`. Variables override the file for one run and are
never saved. Other `RAFTOS_*` names are ignored, because clients, tasks and Kubernetes service links share the
prefix.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, TypeVar, get_origin

import msgspec

from raftos.config import (
    RECEIVERS,
    AgentConfig,
    Config,
    check_range,
    check_receiver,
    is_host,
    split_address,
    validate,
)
from raftos.errors import StartupError

IDENTITY = frozenset({"cluster_id", "member_id", "voters", "joined", "tls"})
"""Fixed when the member is created."""
START_OPTIONS = frozenset({"cluster", "name", "data_dir", "secret_file", "tasks"})
"""`raftos start` reads these variables itself, so that its options take precedence."""
ADDRESSES = ("api_address", "peer_address", "advertised_peer_address", "advertised_endpoint")
MAX_ENTRIES = 60
"""An agent can register 64 labels and 64 resources, and detects a few itself."""
MAX_TEXT_BYTES = 256

_ENROLLED = frozenset({"endpoints", "token", "authority"})
"""An agent saves these when it enrolls. Their variables configure the client that enrolls it."""

_CONFIDENTIAL = frozenset({"task_env", *RECEIVERS})
"""Errors do not quote these. `task_env` may hold a proxy's password."""

_TYPES = {
    field.name: field.type
    for field in (*msgspec.structs.fields(AgentConfig), *msgspec.structs.fields(Config))
    if field.name not in IDENTITY | START_OPTIONS | _ENROLLED
}
_BOOLEANS = {"yes": "true", "on": "true", "no": "false", "off": "false"}
_Settings = TypeVar("_Settings", bound=Config | AgentConfig)


def variable_of(setting: str) -> str:
    return f"RAFTOS_{setting.upper()}"


def variables_of(kind: type[Config | AgentConfig]) -> set[str]:
    """Return the variables that override the settings of a member, or of an agent."""
    return {variable_of(setting) for setting in kind.__struct_fields__ if setting in _TYPES}


def read_overrides(environment: Mapping[str, str] = os.environ) -> dict[str, Any]:
    """Return the values of the non-empty variables, by setting. Raises StartupError naming the variable."""
    found = {}
    for setting, kind in _TYPES.items():
        if text := environment.get(variable_of(setting), "").strip():
            try:
                found[setting] = _parse(text, kind)
                _check(setting, found[setting])
            except (ValueError, msgspec.MsgspecError, StartupError) as error:
                shown = "" if setting in _CONFIDENTIAL else f"={text[:100]!r}"
                raise StartupError(f"{variable_of(setting)}{shown} is invalid: {error}") from error
    return found


def apply_overrides(config: _Settings, environment: Mapping[str, str] = os.environ) -> _Settings:
    """Return the configuration with the variables applied. Raises StartupError."""
    overrides = {name: value for name, value in read_overrides(environment).items() if hasattr(config, name)}
    result = msgspec.structs.replace(config, **overrides)
    if overrides and isinstance(result, Config) and (problem := _problem(result)):
        without = {
            name: msgspec.structs.replace(result, **{name: getattr(config, name)}) for name in overrides
        }
        causes = [name for name in overrides if _problem(without[name]) != problem] or overrides
        raise StartupError(f"{', '.join(map(variable_of, causes))}: {problem}")
    return result


def _problem(config: Config) -> str | None:
    try:
        validate(config)
    except StartupError as error:
        return error.message
    return None


def _parse(text: str, kind: Any) -> Any:
    container = get_origin(kind)
    if container not in {dict, tuple}:
        return msgspec.convert(
            _BOOLEANS.get(text.lower(), text) if kind is bool else text, kind, strict=False
        )
    if text.startswith(("{", "[")):
        return msgspec.json.decode(text, type=kind)
    items = [item.strip() for item in text.split(",") if item.strip()]
    if container is tuple:
        return msgspec.convert(items, kind, strict=False)
    try:
        return msgspec.convert(_pairs(items), kind, strict=False)
    except msgspec.ValidationError as error:
        raise ValueError("amounts must be whole numbers without a unit; memory is in bytes") from error


def _pairs(items: list[str]) -> dict[str, str]:
    pairs: dict[str, str] = {}
    for item in items:
        name, equals, value = map(str.strip, item.partition("="))
        if not equals or name in pairs:
            raise ValueError("expected NAME=VALUE,NAME=VALUE with distinct names")
        pairs[name] = value
    return pairs


def _check(setting: str, value: Any) -> None:
    if isinstance(value, int):
        check_range(setting, value)
    elif isinstance(value, dict):
        _check_entries(value)
    elif setting in RECEIVERS:
        check_receiver(setting, value)
    elif setting == "task_address":
        if not is_host(value):
            split_address(value)  # Releases accepted only host:port.
    elif setting.endswith(("_address", "_listen")):
        split_address(value)
    if setting == "names" and not all(map(is_host, value)):
        raise ValueError("expected host names or IP addresses, without a scheme or port")
    if setting == "advertised_endpoint" and not value.startswith(("http://", "https://")):
        raise ValueError("expected a URL such as https://db1:4001")
    if setting == "labels" and "node" in value:
        raise ValueError("the label `node` is reserved for the node's name")


def _check_entries(entries: Mapping[str, str | int]) -> None:
    if len(entries) > MAX_ENTRIES:
        raise ValueError(f"at most {MAX_ENTRIES} entries are allowed")
    for name, value in entries.items():
        if not name:
            raise ValueError("a name is empty")
        if not all(
            text.isprintable() and len(text.encode()) <= MAX_TEXT_BYTES for text in (name, str(value))
        ):
            raise ValueError(f"names and values must be printable and at most {MAX_TEXT_BYTES} bytes long")
        if isinstance(value, int) and not 0 <= value < 2**53:
            raise ValueError(f"the amount of {name} must be at least 0 and below 2^53")
