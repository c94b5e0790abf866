"""Plans `rotate_secret`. A member's secret file shows which round it has reached."""

from ...module_utils.model import Failure
from .backup import add_backup, reason_against_backups
from .survey import Survey
from .types import CONTROLLER, Plan, Saved

CONFIRMATION = "`-e raftos_retire_old_secret=true`"
ROTATION_GUIDE = "docs/operations/secret-rotation.md"
MIN_LEVEL = 10
"""Below it, clients cannot follow a rotation."""


def plan_rotation(survey: Survey, saved: Saved) -> Plan:
    """Raises Failure if no member may restart."""
    request = survey.request
    _require_whole_cluster(survey)
    survey.require_own_credentials(saved)
    plan = Plan(notes=survey.remarks())
    secrets = _begun_rotation(survey, saved)
    if secrets is None and request.retire_old_secret:
        plan.notes.append(f"no rotation is in progress; to start one, omit {CONFIRMATION}")
        return plan
    old, new = secrets or (survey.secrets()[0], saved.unused_secret)
    if (old, new) != (saved.secret, saved.new_secret):
        plan.add("Save both secrets", "begin_rotation", [CONTROLLER], old=old, new=new)
    files = [[old], [old, new], [new, old], [new]]
    hosts = survey.leader_last(survey.running_members())
    reached = {host: _finished_round(survey, host, files) for host in hosts}
    if request.retire_old_secret and min(reached.values()) < 2:
        raise Failure(f"round 2 is not finished; first repeat the command without {CONFIRMATION}")
    for host in hosts:
        survey.require_same_python(host, "member")
    admin = hosts[:1]
    health = {"names": survey.voter_names([]), "timeout_s": request.timeout_s}
    for number in (3,) if request.retire_old_secret else (1, 2):
        due = [host for host in hosts if reached[host] < number]
        if due == hosts and number > 1:
            plan.add("Wait for services with mutual TLS", "await_service_roots", admin)
        if due == hosts and number == 3:
            plan.add(
                "Wait until the old secret is unused",
                "await_old_secret_unused",
                admin,
                timeout_s=request.timeout_s,
            )
        for host in due:
            plan.add(
                f"Round {number}: restart the member",
                "change_secrets",
                [host],
                secrets=files[number],
                rotation=[old, new],
                **health,
            )
    plan.add("Wait until all members are healthy", "await_members", admin, **health)
    if request.retire_old_secret:
        _add_ending(plan, survey, saved, admin)
    else:
        plan.notes.append(
            f"after round 2, replace the credentials in {ROTATION_GUIDE}, and repeat with {CONFIRMATION}"
        )
    return plan


def _begun_rotation(survey: Survey, saved: Saved) -> list[str] | None:
    """Return the old and the new secret of the rotation that this or another controller has begun."""
    if saved.secret and saved.new_secret:
        return [saved.secret, saved.new_secret]
    if not (survey.is_rotating() or survey.request.retire_old_secret):
        return None  # Any record is a leftover, as on a host that was out of the cluster at the end.
    members = [survey.facts[host] for host in survey.running_members()]
    in_use = {secret for each in members for secret in each.secrets}
    for facts in members:
        if facts.rotation and in_use <= set(facts.rotation):
            return facts.rotation
    if survey.is_rotating():
        raise Failure(f"a rotation was started elsewhere; finish it there, or follow {ROTATION_GUIDE}")
    return None


def _require_whole_cluster(survey: Survey) -> None:
    survey.require_one_cluster()
    survey.require_majority()
    survey.require_all_members()
    if not survey.leader:
        raise Failure("no member with a leader responds; see `raftos status`")
    if survey.level < MIN_LEVEL:
        raise Failure(
            f"a rotation needs level {MIN_LEVEL}; run site with `-e raftos_enable_level=true` first"
        )
    missing = [each["name"] for each in survey.unlisted("member")]
    missing += [host for host in survey.running_members() if host not in survey.request.selected]
    if missing:
        raise Failure(
            f"a rotation needs every member, but the inventory or --limit lacks {', '.join(missing)}"
        )
    backup = survey.request.backup
    if backup and backup.host not in survey.running_members():
        raise Failure(f"{backup.host} runs no member; name another host in raftos_backup")


def _finished_round(survey: Survey, host: str, files: list[list[str]]) -> int:
    facts = survey.facts[host]
    if facts.secrets not in files:
        raise Failure(f"the secret file on {host} fits no round of this rotation; see {ROTATION_GUIDE}")
    written = files.index(facts.secrets)
    return written - 1 if facts.has_unloaded_secrets else written


def _add_ending(plan: Plan, survey: Survey, saved: Saved, admin: list[str]) -> None:
    plan.add("Replace the stored keys", "run_command", admin, arguments=["secret", "rotate"])
    if reason := reason_against_backups(survey, saved):
        plan.notes.append(f"{reason}, so no backup is made")
    elif backup := survey.request.backup:
        add_backup(plan, survey, backup)
    else:
        plan.notes.append("raftos_backup is not set, so make a backup after the rotation")
    plan.add("Record that the rotation is complete", "forget_rotation", survey.running_members())
    plan.add("Make the new secret the saved one", "finish_rotation", [CONTROLLER])
