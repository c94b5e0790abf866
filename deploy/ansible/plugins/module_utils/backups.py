"""Makes backups, and installs or removes their timer."""

from pathlib import Path

from .client import call
from .model import BACKUP_SERVICE_FILE, BACKUP_SETTINGS_FILE, BACKUP_TIMER_FILE, Environment, Failure, Json
from .mounts import is_unmounted
from .system import delete_file, run, write_file

BACKUP_FILES = {BACKUP_SETTINGS_FILE: 0o600, BACKUP_SERVICE_FILE: 0o644, BACKUP_TIMER_FILE: 0o644}
TIMER = Path(BACKUP_TIMER_FILE).name


def has_timer() -> bool:
    """Whether the timer runs, or the operator has masked it."""
    states = run("systemctl", "show", "--value", "--property=ActiveState,UnitFileState", TIMER).stdout.split()
    return "masked" in states or set(states) == {"active", "enabled"}


def back_up(target: str, environment: Environment, *, is_first: bool) -> Json:
    if target.startswith("/") and is_unmounted(Path(target)):
        raise Failure(f"the filesystem of {target} is not mounted; mount it")
    options = [] if is_first else ["--require-existing"]
    done = call("backup", "create", target, *options, environment=environment)
    return {"warnings": done.stderr.splitlines()}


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
