"""Plans backups, their timer and their maximum age."""

from ...module_utils.envfile import format_environment, parse_environment
from ...module_utils.model import (
    BACKUP_SERVICE_FILE,
    BACKUP_SETTINGS_FILE,
    BACKUP_TIMER_FILE,
    BOOTSTRAP_FILE,
    BUILDS_DIR,
    SETTINGS_FILES,
    Facts,
)
from .survey import Survey
from .types import Backup, Plan, Saved

SERVICE = """\
[Unit]
Description=Backup of a raftos cluster
After=network-online.target remote-fs.target raftos.service
# A prune could delete the backup that is being restored.
ConditionPathExists=!{bootstrap_file}
ConditionPathExists=!{folder}/restore.json

[Service]
Type=oneshot
Environment=RAFTOS_SECRET_FILE=/etc/raftos/secret TMPDIR=/var/tmp
EnvironmentFile={member_settings}
EnvironmentFile={backup_settings}
# The second command runs only if the first succeeds.
ExecStart={program} backup create {create_options}${{BACKUP_TARGET}}
ExecStart={program} backup prune {prune_options} ${{BACKUP_TARGET}}
LimitCORE=0
"""
TIMER = """\
[Unit]
Description=Regular backups of a raftos cluster

[Timer]
OnCalendar={schedule}
Persistent=true

[Install]
WantedBy=timers.target
"""


def timer_files(backup: Backup, facts: Facts) -> dict[str, str]:
    service = SERVICE.format(
        bootstrap_file=BOOTSTRAP_FILE,
        folder=facts.member.folder,
        member_settings=SETTINGS_FILES["member"],
        backup_settings=BACKUP_SETTINGS_FILE,
        program=f"{BUILDS_DIR}/current/bin/raftos",
        create_options="--plaintext " if backup.is_plaintext else "",
        prune_options=" ".join(backup.prune_options),
    )
    return {
        BACKUP_SETTINGS_FILE: format_environment(backup.environment | {"BACKUP_TARGET": backup.target}),
        BACKUP_SERVICE_FILE: service,
        BACKUP_TIMER_FILE: TIMER.format(schedule=backup.schedule),
    }


def reason_against_backups(survey: Survey, saved: Saved) -> str | None:
    """Return why the cluster may be a copy, which must not write to the original's target."""
    if saved.is_drill:
        return "the cluster is a drill (see the file `drill` in raftos_credentials_dir)"
    return "the cluster is restored paused" if survey.is_paused_restore() else None


def due_timer(survey: Survey, saved: Saved) -> Backup | None:
    """Return the backup's settings if this run has to install or change its timer."""
    backup = survey.request.backup
    if (
        backup is None
        or reason_against_backups(survey, saved)
        or backup.host not in survey.selected("member")
    ):
        return None
    facts = survey.facts[backup.host]
    is_current = facts.has_backup_timer and facts.backup_files == timer_files(backup, facts)
    return None if is_current and not _is_backup_requested(survey) else backup


def _is_backup_requested(survey: Survey) -> bool:
    return survey.request.new_target or survey.request.shared_target


def _add_record(plan: Plan, survey: Survey, title: str, **values: str) -> None:
    hosts = survey.selected("member")
    outdated = [host for host in hosts if not values.items() <= survey.facts[host].backup_record.items()]
    plan.add(title, "record_timer", outdated, values=values)


def _is_new_target(survey: Survey, backup: Backup) -> bool:
    """Whether the operator has chosen another target. Otherwise a missing one has vanished."""
    if survey.request.new_target:
        return True
    settings = survey.facts[backup.host].backup_files.get(BACKUP_SETTINGS_FILE)
    if settings:
        return parse_environment(settings).get("BACKUP_TARGET") != backup.target
    records = [facts.backup_record for facts in survey.members.values()]
    hosts = [each["host"] for each in records if each.get("target") == backup.target]
    # On another host, the same path may be another disk.
    return backup.host not in hosts if backup.target.startswith("/") else not hosts


def add_backup(plan: Plan, survey: Survey, backup: Backup) -> None:
    plan.add(
        "Make a backup",
        "back_up",
        [backup.host],
        target=backup.target,
        environment=backup.environment,
        is_new=_is_new_target(survey, backup),
        is_shared=survey.request.shared_target,
        is_plaintext=backup.is_plaintext,
    )


def add_max_age(plan: Plan, survey: Survey, admin: list[str]) -> None:
    """Let the cluster raise an alarm when its backups stop, also if their host is gone."""
    backup = survey.request.backup
    if backup is None:
        return
    members = [survey.facts[host] for host in survey.managed("member")]
    former = {facts.backup_record.get("schedule", backup.schedule) for facts in members} - {backup.schedule}
    has_max_age = any(facts.has_backup_max_age for facts in members)
    if not admin or (has_max_age and backup.host not in survey.selected("member")):
        return
    if former or not has_max_age:
        plan.add(
            "Set the maximum age of backups",
            "set_max_age",
            admin,
            schedule=backup.schedule,
            former_schedules=sorted(former),
        )
    # With it, a later run tells a derived age from the operator's.
    _add_record(plan, survey, "Record the backups' schedule", schedule=backup.schedule)


def add_timer(plan: Plan, survey: Survey, saved: Saved, admin: list[str]) -> None:
    if reason := reason_against_backups(survey, saved):
        plan.notes.append(f"{reason}, so it gets no backup timer")
        return
    add_max_age(plan, survey, admin)  # First, because the backup may fail.
    if due := due_timer(survey, saved):
        facts = survey.facts[due.host]
        files = timer_files(due, facts)
        has_settings = facts.backup_files.get(BACKUP_SETTINGS_FILE) == files[BACKUP_SETTINGS_FILE]
        if _is_backup_requested(survey) or not has_settings:
            add_backup(plan, survey, due)  # It proves the settings, and creates the target.
        plan.add("Set up the backup timer", "install_timer", [due.host], files=files)
    backup = survey.request.backup
    hosts = survey.selected("member")
    if backup:
        if reason := survey.exclusion(backup.host, "member"):
            plan.notes.append(f"{backup.host} is {reason}, and may make no backups; see raftos_backup")
        if backup.host not in hosts:
            return  # A former timer stays until the new one is known to work.
        _add_record(plan, survey, "Record the backups' target", host=backup.host, target=backup.target)
        hosts.remove(backup.host)
    former = [host for host in hosts if survey.facts[host].backup_files]
    plan.add("Remove the backup timer", "remove_timer", former)
    if former and not backup:
        plan.notes.append("backups end; unless you make your own, run `raftos backup status --max-age 0`")
