"""Validates the user's variables, and converts them to the planner's request."""

import json
import re
from collections.abc import Collection, Mapping
from typing import Any

from ..module_utils.model import Failure, Json, Kind
from .planner.specs import MANAGED
from .planner.types import GUIDE, Backup, Node, Request

Variables = Mapping[str, Any]

SHARED = ("package", "backup", "credentials_dir", "agent_batch_size", "timeout_s")
"""The variables that describe the cluster instead of a host, without `raftos_`."""
REQUESTS = {
    "create": {"site"},
    "restore": {"site"},
    "restore_paused": {"site"},
    "restore_plaintext": {"site"},
    "new_target": {"site"},
    "shared_target": {"site"},
    "enable_level": {"site"},
    "remove": {"remove"},
    "force": {"remove"},
    "retire_old_secret": {"rotate_secret"},
    "allow_downtime": {"site", "reboot", "rotate_secret", "remove"},
    "allow_full_stop": {"site"},
    "allow_key_loss": {"reboot"},
}
"""The variables that only `-e` may set, and the playbooks that accept each."""
OWN = {
    "member": ("raftos_address", "raftos_member_settings", "raftos_install_environment"),
    "agent": ("raftos_agent_settings", "raftos_install_environment"),
}
"""The variables that describe one node."""
PER_HOST = {*OWN["member"], *OWN["agent"]}
NAMES = [*(f"raftos_{name}" for name in (*SHARED, *REQUESTS)), *sorted(PER_HOST)]
PATHS = {"RAFTOS_HOME", "RAFTOS_DATA_DIR", "RAFTOS_SECRET_FILE", "RAFTOS_TOKEN_FILE"}
"""Changing one would separate a node from its data or its credential."""
RETENTION = ("keep", "keep_daily", "keep_weekly", "keep_monthly")
BOOLEANS = {"true": True, "yes": True, "1": True, "false": False, "no": False, "0": False}


def read_request(
    playbook: str,
    members: Mapping[str, Variables],
    agents: Mapping[str, Variables],
    selected: list[str],
    extra: Collection[str],
) -> Request:
    """Convert each host's variables. `extra` has the names that `-e` sets. Raises Failure."""
    if not members:
        raise Failure(f"the inventory has no host in the group raftos_members; see {GUIDE}")
    shared = next(iter(members.values()))
    for host, variables in {**members, **agents}.items():
        for name in SHARED:
            if variables.get(f"raftos_{name}") != shared.get(f"raftos_{name}"):
                raise Failure(f"raftos_{name} differs on {host}; set it for the group `all`")
        for name in REQUESTS:
            if f"raftos_{name}" in variables and f"raftos_{name}" not in extra:
                raise Failure(f"raftos_{name} applies to one run; delete it from the inventory, and use -e")
    request = Request(
        members={host: _node(variables, "member") for host, variables in members.items()},
        agents={host: _node(variables, "agent") for host, variables in agents.items()},
        selected=selected,
        backup=_backup(shared.get("raftos_backup"), members),
        **_options(playbook, shared),
    )
    if request.restore and (request.create or not request.backup):
        raise Failure("raftos_restore needs raftos_backup, and cannot be combined with raftos_create")
    if request.restore_paused and not request.restore:
        raise Failure("raftos_restore_paused needs raftos_restore")
    if request.restore_plaintext and not request.restore:
        raise Failure("raftos_restore_plaintext needs raftos_restore")
    if request.new_target and not request.backup:
        raise Failure("raftos_new_target needs raftos_backup")
    if request.shared_target and not request.backup:
        raise Failure("raftos_shared_target needs raftos_backup")
    return request


def reject_misspellings(host: str, kind: Kind, names: Collection[str]) -> None:
    """Raise Failure if one of a host's variables is one edit away from one that its node lacks."""
    expected = [*(f"raftos_{name}" for name in SHARED), *OWN[kind]]
    if "raftos_restore" in names:
        expected.append("raftos_restore_paused")  # Without it, the restored cluster runs its tasks.
    for known in expected:
        if known in names:
            continue
        for name in names:
            if _is_one_edit_apart(name, known):
                raise Failure(
                    f"{host} has {name}, but not {known}; correct the name, or rename your variable"
                )


def require_defined(kind: Kind, undefined: Mapping[str, str]) -> None:
    """Raise Failure if this kind of node uses a variable of `undefined`, which has the error for each."""
    if errors := [undefined[name] for name in OWN[kind] if name in undefined]:
        raise Failure("; ".join(errors))


def _is_one_edit_apart(left: str, right: str) -> bool:
    """Whether one character was added, dropped or replaced, or two neighbours were swapped."""
    while left and left[0] == right[:1]:
        left = left[1:]
        right = right[1:]
    is_swap = left[:2] == right[:2][::-1] and left[2:] == right[2:]
    return is_swap or left[1:] in {right, right[1:]} or left == right[1:]


def _options(playbook: str, variables: Variables) -> Json:
    options: Json = {}
    for name in ("agent_batch_size", "timeout_s", *REQUESTS):
        variable = f"raftos_{name}"
        if variable not in variables:
            continue
        value = variables[variable]
        if name not in REQUESTS:
            options[name] = _count(variable, value)
        elif playbook not in REQUESTS[name]:
            raise Failure(f"{variable} does not apply to the playbook {playbook}; see {GUIDE}#variables")
        elif name == "restore":
            options[name] = _matching(variable, value, r"\d{8}-[\w-]+", "an id from `raftos backup ls`")
        elif name == "remove":
            options[name] = _matching(variable, value, r"\w[\w.:-]*", "one host")
        else:
            options[name] = _boolean(variable, value)
    return options


def _node(variables: Variables, kind: Kind) -> Node:
    source = f"raftos_{kind}_settings"
    settings = {}
    for key, value in _mapping(source, variables.get(source)).items():
        name = f"RAFTOS_{key.upper()}" if key.islower() else key
        if name in MANAGED | PATHS:
            raise Failure(f"{source} cannot set {key}, which the playbooks manage")
        if name == "RAFTOS_ADVERTISE" and kind == "member":
            raise Failure(f"{source} cannot set {key}; use raftos_address")
        settings[name] = None if value is None else _text(f"{source}.{key}", value)
    address = variables.get("raftos_address")
    if address is not None:
        address = _matching("raftos_address", address, r"[\w.:\[\]-]+", "a host name or an IP address")
    source = "raftos_install_environment"
    given = _mapping(source, variables.get(source))
    environment = {
        name: _text(f"{source}.{name}", value) for name, value in given.items() if value is not None
    }
    return Node(address, settings, environment)


def _backup(value: Any, members: Collection[str]) -> Backup | None:
    given = _mapping("raftos_backup", value)
    if not given:
        return None
    if unknown := given.keys() - {"host", "target", "schedule", "environment", "plaintext", *RETENTION}:
        raise Failure(f"raftos_backup has no key {min(unknown)}; see {GUIDE}#back-up")
    if str(given.get("host")) not in members:
        raise Failure("raftos_backup.host must be a host of the group raftos_members")
    given.setdefault("keep", 7)
    counts = {key: _count(f"raftos_backup.{key}", given[key]) for key in RETENTION if key in given}
    environment = _mapping("raftos_backup.environment", given.get("environment"))
    return Backup(
        host=given["host"],
        target=_matching(
            "raftos_backup.target", given.get("target"), r"(/|s3://).+", "an absolute path or an s3:// URL"
        ),
        schedule=_literal("raftos_backup.schedule", given.get("schedule", Backup.schedule)),
        prune_options=tuple(f"--{key.replace('_', '-')}={count}" for key, count in counts.items()),
        environment={name: _literal(name, each) for name, each in environment.items()},
        is_plaintext=_boolean("raftos_backup.plaintext", given.get("plaintext", False)),
    )


def _mapping(source: str, value: Any) -> Json:
    if value is None:
        return {}
    if not isinstance(value, Mapping):
        raise Failure(f"{source} must be a mapping of names to values")
    expected = "letters, digits and underscores"
    return {_matching(f"each key of {source}", key, r"[A-Za-z_]\w*", expected): value[key] for key in value}


def _text(source: str, value: Any) -> str:
    text = value if isinstance(value, str) else json.dumps(value, sort_keys=True)
    if not text.isprintable():
        raise Failure(f"{source} must be one line of printable text")
    return text


def _literal(source: str, value: Any) -> str:
    if not (isinstance(value, str) and value):  # YAML reads 12:30 and 0123 as other numbers.
        raise Failure(f"{source} must be text that is not empty; put it in quotes")
    return _text(source, value)


def _boolean(source: str, value: Any) -> bool:
    return BOOLEANS[_matching(source, str(value).lower(), "|".join(BOOLEANS), "true or false")]


def _count(source: str, value: Any) -> int:
    return int(_matching(source, value, r"[1-9]\d*", "a whole number of at least 1"))


def _matching(source: str, value: Any, pattern: str, expected: str) -> str:
    # The error omits the value, which may be a secret.
    if not re.fullmatch(pattern, str(value), re.ASCII):
        raise Failure(f"{source} must be {expected}")
    return str(value)
