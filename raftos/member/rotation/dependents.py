"""Names the nodes, tasks and credentials that would stop working without the old cluster secret.

`status --check-rotation` waits for every `OLD_SECRET` warning, so each has a remedy that ends it. What a
member cannot observe is a `SECRET_ROTATION` warning, which lasts as long as the rotation.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from raftos.launcher import layout
from raftos.levels import SECRET_ROTATION_SINCE
from raftos.member.health.alarms import OLD_SECRET, SECRET_ROTATION
from raftos.member.rotation import usage
from raftos.member.rotation.usage import Usage
from raftos.rpc.cluster import Alarm
from raftos.security.keys import ADMINISTRATOR
from raftos.state.domains import agents
from raftos.state.domains.access.domain import find
from raftos.state.domains.agents.domain import list_agents
from raftos.state.domains.tasks import name_of
from raftos.state.domains.tasks.owners import RunningAttempt, attempts_with_credentials

QUIET_MS = 15_000
"""A credential that was used this recently is still in use."""

_REMEDIES = {
    usage.ADMIN: "the old administrator's token is in use; replace it with the output of `raftos token show` "
    "on a member",
    usage.JWT: "an old JWT of {token} is in use; replace it with one from `raftos token jwt`",
    usage.S3: "the old S3 keys of {token} are in use; use those that `raftos token show --s3` now prints for "
    "it, or revoke it",
    usage.CERTIFICATE: "an old etcd certificate of {token} is in use; use a new one, or revoke the token",
}


def dependents(db: sqlite3.Connection, seen: Usage, now_ms: int, pin: str) -> list[Alarm]:
    """The warnings once all members use the new secret, whose CA has the fingerprint `pin`."""
    nodes = list(_all_agents(db))
    outdated = {each.name for each in nodes if each.supported_level < SECRET_ROTATION_SINCE}
    found = [*_nodes(nodes, seen), *_credentials(db, seen, now_ms, pin)]
    attempts = attempts_with_credentials(db)
    problems = (_problem_of(each, seen, now_ms, is_node_outdated=each.node in outdated) for each in attempts)
    found += [Alarm(OLD_SECRET, problem) for problem in problems if problem]
    return list(dict.fromkeys(found))


def _all_agents(db: sqlite3.Connection) -> Iterator[agents.Agent]:
    after = ""
    while page := list_agents(db, agents.List(after=after)).items:
        yield from page
        after = page[-1].name


def _nodes(nodes: list[agents.Agent], seen: Usage) -> Iterator[Alarm]:
    for node in nodes:
        if (usage.AGENT, node.id) in seen.new:
            continue
        if node.state == "down":
            if not node.endpoint:  # A member needs no CA, even if it no longer runs tasks.
                remedy = f"start it, or run `raftos node remove {node.name}`"
                yield Alarm(OLD_SECRET, f"it is down, and cannot learn the new CA; {remedy}", node.name)
        elif node.supported_level < SECRET_ROTATION_SINCE:
            text = "it runs a version before 0.8.0; restart it after round 3, or its `logs` and `exec` fail"
            yield Alarm(SECRET_ROTATION, text, node.name)
        else:
            text = "it has not renewed its credentials yet; if this lasts, see its log"
            yield Alarm(OLD_SECRET, text, node.name)


def _credentials(db: sqlite3.Connection, seen: Usage, now_ms: int, pin: str) -> Iterator[Alarm]:
    for (kind, token_id), old_ms in sorted(seen.old.items()):
        if kind not in {*_REMEDIES, usage.PIN}:
            continue
        stored = find(db, token_id)
        if stored is None and token_id != ADMINISTRATOR:
            continue
        token = f"the token {token_id} of {stored.name!r}" if stored else "the administrator"
        is_replaced = kind in {usage.ADMIN, usage.JWT} or seen.new.get((kind, token_id), 0) >= old_ms
        if kind == usage.PIN:
            if not is_replaced:
                remedy = f"where it is stored outside a context, make it start with `raftos_{pin}_`"
                yield Alarm(SECRET_ROTATION, f"{token} contains the old CA's fingerprint; {remedy}")
        elif not is_replaced or now_ms - old_ms < QUIET_MS:
            yield Alarm(OLD_SECRET, _REMEDIES[kind].format(token=token))


def _problem_of(attempt: RunningAttempt, seen: Usage, now_ms: int, *, is_node_outdated: bool) -> str:
    name = usage.attempt_name(attempt.task, attempt.fencing_token)
    service = attempt.kept.service
    if service and not service.transfer:
        subject = f"the service {service.name}"
        remedy = f"run `raftos service restart {service.name}`"
    else:
        subject = f"the task {name_of(attempt.task)}"
        remedy = "wait for it, or cancel and retry it"
    if is_node_outdated:
        return f"{attempt.node} is too old to renew the credential of {subject}; drain or upgrade that node"
    if (usage.UNRENEWABLE, name) in seen.old:
        return f"{subject} started before its node's upgrade, and gets no new credential; {remedy}"
    old_ms = seen.old.get((usage.ATTEMPT, name))
    if old_ms is not None and now_ms - old_ms < QUIET_MS:
        return f"{subject} still uses its old credential; if this lasts, {remedy}"
    # Most jobs have a credential only for their launcher, which always follows.
    spec = attempt.kept.spec
    asked_for_access = spec.access and (service or spec.argv[0] != layout.PROGRAM)
    if asked_for_access and (usage.RENEWED, name) in seen.old and (usage.ATTEMPT, name) not in seen.new:
        return f"{subject} has not used its new credential; {remedy}"
    return ""
