"""Plans backups and their timer."""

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
from .types import Backup, Plan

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
ExecStart={program} backup create --require-existing ${{BACKUP_TARGET}}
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
        prune_options=" ".join(backup.prune_options),
    )
    return {
        BACKUP_SETTINGS_FILE: format_environment(backup.environment | {"BACKUP_TARGET": backup.target}),
        BACKUP_SERVICE_FILE: service,
        BACKUP_TIMER_FILE: TIMER.format(schedule=backup.schedule),
    }


def due_timer(survey: Survey) -> Backup | None:
    """Return the backup's settings if this run has to install or change its timer."""
    backup = survey.request.backup
    if backup is None or survey.is_paused_restore() or backup.host not in survey.selected("member"):
        return None
    facts = survey.facts[backup.host]
    is_current = facts.has_backup_timer and facts.backup_files == timer_files(backup, facts)
    return None if is_current else backup


def add_backup(plan: Plan, backup: Backup, facts: Facts) -> None:
    installed = parse_environment(facts.backup_files.get(BACKUP_SETTINGS_FILE, ""))
    is_first = installed.get("BACKUP_TARGET") != backup.target
    plan.add(
        "Make a backup",
        "back_up",
        [backup.host],
        target=backup.target,
        environment=backup.environment,
        is_first=is_first,
    )


def add_timer(plan: Plan, survey: Survey) -> None:
    if survey.is_paused_restore():
        plan.notes.append("the cluster is restored paused, and gets no backup timer until it resumes")
        return
    if due := due_timer(survey):
        facts = survey.facts[due.host]
        files = timer_files(due, facts)
        if facts.backup_files.get(BACKUP_SETTINGS_FILE) != files[BACKUP_SETTINGS_FILE]:
            add_backup(plan, due, facts)  # It proves the settings, and creates the target.
        plan.add("Set up the backup timer", "install_timer", [due.host], files=files)
    backup = survey.request.backup
    hosts = survey.selected("member")
    if backup:
        if reason := survey.exclusion(backup.host, "member"):
            plan.notes.append(f"{backup.host} is {reason}, and may make no backups; see raftos_backup")
        if backup.host not in hosts:
            return  # A former timer stays until the new one is known to work.
        hosts.remove(backup.host)
    plan.add(
        "Remove the backup timer", "remove_timer", [host for host in hosts if survey.facts[host].backup_files]
    )
