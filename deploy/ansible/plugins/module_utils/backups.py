"""Makes backups, sets their maximum age, and installs or removes their timer."""

import json
from pathlib import Path

from .client import call, query
from .model import (
    BACKUP_RECORD_FILE,
    BACKUP_SERVICE_FILE,
    BACKUP_SETTINGS_FILE,
    BACKUP_TIMER_FILE,
    Environment,
    Failure,
    Json,
)
from .mounts import is_unmounted
from .schedules import max_age_of
from .system import delete_file, run, write_file
from .unit import read_json

BACKUP_FILES = {BACKUP_SETTINGS_FILE: 0o600, BACKUP_SERVICE_FILE: 0o644, BACKUP_TIMER_FILE: 0o644}
TIMER = Path(BACKUP_TIMER_FILE).name
REMEDIES = {
    "--new-target": "with Ansible, run site with `-e raftos_new_target=true` instead of --new-target",
    "--shared-target": "with Ansible, run site with `-e raftos_shared_target=true` instead",
    "--plaintext": (
        "in raftos_backup, set RAFTOS_BACKUP_PASSPHRASE in `environment`, or `plaintext: true` instead of "
        "--plaintext"
    ),
}
"""What replaces an option that an error of `backup create` names."""


def has_timer() -> bool:
    """Whether the timer runs, or the operator has masked it."""
    states = run("systemctl", "show", "--value", "--property=ActiveState,UnitFileState", TIMER).stdout.split()
    return "masked" in states or set(states) == {"active", "enabled"}


def has_max_age() -> bool:
    done = call("backup", "status", check=False)
    return not done.returncode and bool(json.loads(done.stdout)["max_age_ms"])


def set_max_age(schedule: str, former_schedules: list[str]) -> Json:
    """Derive the maximum age from the schedule, unless the cluster has one that no former schedule gave."""
    current_ms = query("backup", "status")["max_age_ms"]
    wanted_s = max_age_of(schedule)
    if not current_ms or any(current_ms == 1000 * max_age_of(each) for each in former_schedules):
        call("backup", "status", f"--max-age={wanted_s}s")
    elif current_ms != 1000 * wanted_s:
        kept = f"the backups keep their maximum age of {current_ms // 1000} s"
        return {
            "warnings": [f"{kept}; to fit the schedule, run `raftos backup status --max-age {wanted_s}s`"]
        }
    return {}


def back_up(
    target: str, environment: Environment, *, is_new: bool, is_shared: bool, is_plaintext: bool
) -> Json:
    if target.startswith("/") and is_unmounted(Path(target)):
        raise Failure(f"the filesystem of {target} is not mounted; mount it")
    options = _create_options(is_new=is_new, is_shared=is_shared, is_plaintext=is_plaintext)
    try:
        done = call("backup", "create", target, *options, environment=environment)
    except Failure as error:
        remedies = [
            text for option, text in REMEDIES.items() if option in str(error) and option not in options
        ]
        raise Failure("; ".join([str(error), *remedies])) from error
    return {"warnings": done.stderr.splitlines()}


def _create_options(*, is_new: bool, is_shared: bool, is_plaintext: bool) -> list[str]:
    options = []
    if is_new:
        options.append("--new-target")
    if is_shared:
        options.append("--shared-target")
    if is_plaintext:
        options.append("--plaintext")
    return options


def record_timer(values: Json) -> None:
    record = read_json(Path(BACKUP_RECORD_FILE)) | values
    write_file(BACKUP_RECORD_FILE, json.dumps(record))


def install_timer(files: dict[str, str]) -> None:
    for path, mode in BACKUP_FILES.items():
        write_file(path, files[path], mode=mode)
    run("systemctl", "daemon-reload")
    if not has_timer():
        run("systemctl", "enable", "--now", TIMER)


def remove_timer() -> None:
    if Path(BACKUP_TIMER_FILE).exists():
        run("systemctl", "disable", "--now", TIMER)
    for path in BACKUP_FILES:
        delete_file(path)
    run("systemctl", "daemon-reload")
