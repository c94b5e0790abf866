"""Hints printed under an error that suggest the next command to run.

A table maps the error code and the failed command to a hint. A specific command (`raftos kv`) takes
precedence over `raftos`, and an error class over its base class (`not_ready` over `unavailable`). A message
that already names a command gets no hint.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftos.errors import RaftosError

# Commands that accept --stale and can therefore run without a leader.
STALE_READERS = (
    *("raftos kv get", "raftos kv ls"),
    *("raftos task ls", "raftos task show"),
    *("raftos fs ls", "raftos fs tree", "raftos fs find", "raftos fs cat", "raftos fs get"),
    *("raftos chat rooms", "raftos chat history", "raftos chat search"),
)
# Error code -> command, group or `raftos` for all -> hint. {command} expands to the failed command.
HINTS: dict[str, dict[str, str]] = {
    "not_found": {
        "raftos kv": "`raftos kv ls` lists the keys",
        "raftos lock": "`raftos lock show` lists the locks that are held",
        "raftos chat": "`raftos chat create ROOM` creates a room, `raftos chat rooms` lists the rooms",
        "raftos chat send": (
            "`raftos chat create ROOM` creates a room, `raftos chat rooms` lists the rooms, "
            "`raftos chat history ROOM` shows the numbers for --reply-to"
        ),
        "raftos quota": "`raftos quota ls` lists the quotas",
        "raftos node": "`raftos node ls` lists the members",
        "raftos leader": "`raftos node ls` lists the members",
        "raftos context": "`raftos context ls` lists the saved contexts",
    },
    "conflict": {
        "raftos kv": "`raftos kv get KEY -o json` shows the current value and revision",
        **dict.fromkeys(
            ("raftos kv put", "raftos kv del"),
            "`raftos kv get KEY -o json` shows the value, and the revision for --expect-revision",
        ),
        "raftos lock": "`raftos lock show` shows the holder",
        "raftos chat": "`raftos chat rooms` shows the rooms and whether they are archived",
        "raftos dev": "`raftos dev status` shows which members are running",
        "raftos node": "`raftos status` shows member health",
        "raftos start": "`raftos node ls` lists the members",
        "raftos join": "`{command} HOST --name NAME ...` sets a different member name",
    },
    "busy": {"raftos": "`raftos status` shows which member is joining; try again in a moment"},
    "invalid": {"raftos": "`{command} --help` shows the usage"},
    "unauthorized": {
        "raftos": (
            "`raftos context ls` shows which clusters you have a token for; `raftos login HOST` logs in to "
            "another"
        ),
        "raftos join": "`raftos token create --role member --uses 1` on a member creates a join token",
        "raftos login": "admins create tokens with `raftos token create`, passwords with `raftos user put`",
        "raftos context add": "`raftos token show` prints it on the host that started the cluster",
    },
    "denied": {
        "raftos backup": "`{command} --help` shows what it needs",
        "raftos": "`raftos context ls` shows whose token is sent; choose another with --context NAME",
        **dict.fromkeys(
            ("raftos chat edit", "raftos chat redact"),
            "only the sender can change a message; `{command} --as NAME` sets the user name",
        ),
    },
    "no_quorum": {
        "raftos": "`raftos status` shows which members are missing",
        **dict.fromkeys(
            STALE_READERS,
            "`{command} --stale` reads one member's local state; `raftos status` shows which members are "
            "missing",
        ),
    },
    "unavailable": {"raftos": "`raftos status` shows member health"},
    "unreachable": {
        "raftos": "`raftos context show` shows where it looked, `raftos dev status` if a dev cluster runs"
    },
    "outcome_unknown": {
        "raftos": "`raftos status` shows member health",
        "raftos kv": "`raftos kv get KEY` shows whether it was written; `raftos status` shows member health",
        "raftos lock": "`raftos lock show` shows the holder; `raftos status` shows member health",
        "raftos chat": "`raftos chat history ROOM --last 5` shows whether it was sent",
    },
    "no_space": {"raftos": "delete with `raftos kv del`, or raise the quota with `raftos quota set`"},
    "limit_reached": {
        "raftos kv": "`raftos quota ls` shows usage and limits",
        "raftos chat create": "`raftos quota ls` shows the room limit",
    },
    "compacted": {
        "raftos": "`raftos events --since 0` shows the retained events",
        "raftos kv watch": "`{command} KEY --initial`, without --since, starts with the current value",
    },
    "startup": {"raftos dev": "`raftos dev logs N` shows the log of member N"},
}


# Command names from kubectl, etcdctl, consul, nomad and redis-cli -> the raftos equivalent.
EQUIVALENTS = {
    "raftos get": "kv get",
    "raftos cat": "fs cat",
    "raftos put": "kv put",
    "raftos set": "kv put",
    "raftos ls": "kv ls",
    "raftos list": "kv ls",
    "raftos keys": "kv ls",
    "raftos del": "kv del",
    "raftos rm": "kv del",
    "raftos delete": "kv del",
    "raftos watch": "kv watch",
    "raftos edit": "kv edit",
    "raftos member": "node",
    "raftos members": "node ls",
    "raftos nodes": "node ls",
    "raftos log": "logs",
    "raftos job": "run",
    "raftos jobs": "task ls --kind job",
    "raftos alloc": "task",
    "raftos pods": "task ls",
    "raftos squeue": "task ls",
    "raftos sbatch": "run --detach",
    "raftos srun": "run",
    "raftos scancel": "task cancel",
    "raftos sinfo": "status",
    "raftos sacct": "usage",
    "raftos cron": "trigger",
    "raftos ui": "dashboard",
    **{f"raftos job {verb}": "task ls --kind job" for verb in ("ls", "list", "status")},
    **{f"raftos job {verb}": "task cancel" for verb in ("stop", "cancel", "rm")},
    "raftos job logs": "logs",
    "raftos job show": "task show",
    "raftos node create": "raftos join",
    "raftos volume create": "raftos service run --volume",
    "raftos backup rm": "prune",
    "raftos backup show": "ls",
    "raftos fs create": "put",
    "raftos quota create": "set",
    "raftos health": "status --check",
    "raftos endpoint": "status --check",
    "raftos cluster": "status",
    "raftos info": "status",
    "raftos restore": "backup restore",
    "raftos config": "context",
    "raftos node add": "raftos join",
    "raftos token set": "raftos context add",
}
# A verb from other tools -> raftos verbs to suggest, if the group has them.
VERBS = {
    **dict.fromkeys(("rm", "delete", "del", "remove", "kill"), ("cancel", "stop")),
    "stop": ("cancel", "close", "pause"),
    "status": ("show",),
    "run": ("submit", "fire"),
    "restart": ("retry",),
    "get": ("show", "get"),
    "describe": ("show",),
    "info": ("show", "inspect"),
    "set": ("put", "add"),
    "write": ("put", "send"),
    "add": ("create", "put", "set", "run", "submit"),
    "up": ("start",),
    "down": ("stop",),
    "lock": ("acquire",),
    "unlock": ("release",),
    "tail": ("logs", "follow"),
}
TAKE_FREE_TEXT = {"raftos kv put", "raftos chat send", "raftos chat edit", "raftos chat search"}
# (command, unsupported option) -> a hint that names the alternative.
OPTIONS = {
    ("raftos kv get", "--prefix"): "`raftos kv ls PREFIX` shows keys with their values",
    ("raftos kv ls", "--prefix"): "`raftos kv ls PREFIX` takes it as an argument",
    ("raftos status", "--health"): "`raftos status --check` reports health in its exit code",
}


def hint_for(error: RaftosError, command: str) -> str | None:
    """Return the hint for an error raised by `command`, such as "raftos kv get", or None."""
    if "`raftos " in error.message:
        return None
    words = command.split()
    places = [" ".join(words[:length]) for length in range(len(words), 0, -1)]
    kinds = [kind for kind in type(error).__mro__ if issubclass(kind, RaftosError)]
    found = (HINTS.get(kind.code, {}).get(place) for kind in kinds for place in places)
    hints = [hint for hint in found if hint is not None]
    return hints[0].format(command=command) if hints else None


def hint_for_usage(command: str, option: str | None = None) -> str:
    """Return the hint for a usage error. `option` is the unknown option, if that was the error."""
    if option and (option[1:2].isdigit() or (command in TAKE_FREE_TEXT and not option.startswith("--"))):
        return f"put -- before arguments that start with a dash: `{command} -- ARGUMENTS`"
    return OPTIONS.get((command, option or "")) or HINTS["invalid"]["raftos"].format(command=command)


def suggest_command(path: str, word: str, known: Sequence[str], following: str = "") -> str | None:
    """Suggest a command for an unknown `word` after `path`, which may be a typo or another tool's name."""
    if equivalent := EQUIVALENTS.get(f"{path} {word} {following}") or EQUIVALENTS.get(f"{path} {word}"):
        return equivalent
    if word in VERBS or word in {"create", "show", "ls", "list"}:  # A real verb is no typo of another.
        return next((verb for verb in VERBS.get(word, ()) if verb in known), None)
    from difflib import get_close_matches  # Only a typo needs it.

    return next(iter(get_close_matches(word, known, n=1)), None)
