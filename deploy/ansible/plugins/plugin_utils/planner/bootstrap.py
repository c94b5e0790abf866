"""Decides whether a cluster may be created or restored, and how."""

from ...module_utils.model import Failure, Json
from .specs import seeds_of
from .survey import Survey
from .types import GUIDE, Request, Saved

CREATE = "create"


def requested(request: Request) -> str | None:
    """Return `create`, the id of the backup to restore with any option, or None."""
    if request.restore_paused:
        return f"{request.restore} -e raftos_restore_paused=true"
    return CREATE if request.create else request.restore


def _option(request: str | None) -> str:
    return "`-e raftos_create=true`" if request == CREATE else f"`-e raftos_restore={request}`"


def must_bootstrap(survey: Survey, saved: Saved) -> bool:
    """Whether this run forms the cluster. Raises Failure if the request does not fit the hosts."""
    wanted = requested(survey.request)
    used = {host: facts for host, facts in survey.members.items() if facts.member.data != "empty"}
    unfinished = {facts.unfinished_request for facts in used.values()} - {None}
    is_forming = all(facts.may_bootstrap for facts in used.values())
    # A new cluster's id is saved only after its hosts forbid creation, so this is the former cluster's data.
    if is_forming and saved.cluster_id and saved.cluster_id == survey.cluster_id():
        unfinished = set()
    if wanted is None:
        if unfinished and is_forming:
            raise Failure(f"a run with {_option(unfinished.pop())} was interrupted; repeat it")
        return False
    if used and unfinished != {wanted}:
        listed = ", ".join(f"{host} ({facts.member.data})" for host, facts in used.items())
        raise Failure(
            f"{_option(wanted)} needs empty members, but found data on {listed}; omit it, or see {GUIDE}"
        )
    if not is_forming:
        return False
    for host in survey.request.members:
        if host not in survey.selected("member"):
            reason = survey.exclusion(host, "member") or "outside --limit"
            raise Failure(f"{_option(wanted)} needs every member, but {host} is {reason}")
    return True


def begins_drill(request: Request, saved: Saved) -> bool:
    """Whether this restore makes a copy with a secret of its own, which no client of the original accepts."""
    return request.restore_paused and saved.secret is None


def initial_secret(survey: Survey, saved: Saved) -> str:
    if saved.new_secret:
        raise Failure(
            "a rotation was not finished; in raftos_credentials_dir, keep the secret that the clients use as "
            "`secret`, and move `secret.new` away"
        )
    request = survey.request
    if saved.is_drill and not request.restore_paused:
        raise Failure(
            "raftos_credentials_dir is that of a drill; restore with `-e raftos_restore_paused=true`, or "
            "choose another directory"
        )
    if saved.secret:
        return saved.secret
    if begins_drill(request, saved):
        return saved.unused_secret
    if request.restore:
        raise Failure(
            "to replace a lost cluster, save its latest secret as `secret` in raftos_credentials_dir; for a "
            "drill, add `-e raftos_restore_paused=true` instead"
        )
    return next(iter(survey.secrets()), saved.unused_secret)


def permission(survey: Survey, host: str) -> Json:
    """Return the arguments of `bootstrap_member` that let one member form the cluster."""
    request = survey.request
    variables = {"RAFTOS_BOOTSTRAP": "true"}
    backup_dir = None
    if request.restore and request.backup:
        # The first seed reads the backup.
        seeds = dict.fromkeys([survey.address(request.backup.host), *seeds_of(survey)])
        variables["RAFTOS_SEEDS"] = ",".join(seeds)
        variables["RAFTOS_RESTORE_FROM"] = request.backup.target
        variables["RAFTOS_RESTORE_ID"] = request.restore
        if request.restore_paused:
            variables["RAFTOS_RESTORE_PAUSED"] = "true"
        if request.restore_plaintext:
            variables["RAFTOS_PLAINTEXT"] = "true"
        if host == request.backup.host:
            variables |= request.backup.environment
            backup_dir = request.backup.target if request.backup.target.startswith("/") else None
    return {"request": requested(request), "variables": variables, "backup_dir": backup_dir}
