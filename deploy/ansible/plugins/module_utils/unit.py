"""A daemon's systemd unit, and the paths that follow from its variables."""

import json
import shlex
from datetime import datetime
from pathlib import Path

from .envfile import parse_environment
from .model import BOOTSTRAP_FILE, SETTINGS_FILES, UNITS, UNITS_DIR, Environment, Json, Kind
from .system import read_text, run

SHIPPED_VARIABLES = {
    "member": {
        "RAFTOS_HOME": "/var/lib/raftos",
        "RAFTOS_SECRET_FILE": "/etc/raftos/secret",
        "RAFTOS_TASKS": "false",
    },
    "agent": {"RAFTOS_HOME": "/var/lib/raftos-agent", "RAFTOS_TOKEN_FILE": "/etc/raftos/agent-token"},
}
"""What the shipped units set, for a host that does not have them yet."""


class Unit:
    """The state of a unit when this object was made."""

    def __init__(self, kind: Kind) -> None:
        self.kind = kind
        self.name = UNITS[kind]
        self.drop_in_file = Path(UNITS_DIR, f"{self.name}.d", "ansible.conf")
        self.adopted_file = Path(f"{SETTINGS_FILES[kind]}.adopted")
        self.recipe_file = Path("/etc/systemd/system", self.name)
        shown = run("systemctl", "show", "--timestamp=us+utc", self.name).stdout
        pairs = [line.partition("=")[::2] for line in shown.splitlines()]
        self.properties = dict(pairs)
        self._files = [value.rpartition(" (")[0] for name, value in pairs if name == "EnvironmentFiles"]
        self.pid = int(self.properties["MainPID"])
        self.restarts = int(self.properties["NRestarts"])
        self.settings = read_environment(SETTINGS_FILES[kind])
        self.variables = self.variables_with(self.settings)
        self.folder = Path(self.variables.get("RAFTOS_DATA_DIR") or f"{self.variables['RAFTOS_HOME']}/member")

    def variables_with(self, settings: Environment) -> Environment:
        """Return the environment that the daemon would get if its settings file held `settings`."""
        assignments = shlex.split(self.properties.get("Environment", ""))
        variables = SHIPPED_VARIABLES[self.kind] | dict(each.partition("=")[::2] for each in assignments)
        variables |= settings
        for file in self._files:
            if file not in {SETTINGS_FILES[self.kind], BOOTSTRAP_FILE}:
                variables |= read_environment(file)
        return variables

    def running_variables(self) -> Environment | None:
        """Return the environment of the daemon's process, or None if it has none."""
        content = read_text(f"/proc/{self.pid}/environ")
        if content is None:
            return None
        return dict(each.partition("=")[::2] for each in content.split("\0") if each)

    def config(self) -> Json:
        """Return the node's `member.json`; empty if it is missing, locked or damaged."""
        return read_json(self.folder / "member.json")

    @property
    def secret_file(self) -> Path:
        return Path(self.variables["RAFTOS_SECRET_FILE"])

    @property
    def rotation_file(self) -> Path:
        """It holds secrets, so it is on the filesystem that the operator has chosen for them."""
        return Path(f"{self.secret_file.resolve()}.rotation")

    def has_unloaded_secrets(self) -> bool:
        if not (self.pid and self.secret_file.exists()):
            return False
        _, day, time, _ = self.properties["ExecMainStartTimestamp"].split()
        return self.secret_file.stat().st_mtime > datetime.fromisoformat(f"{day}T{time}+00:00").timestamp()

    def last_log_lines(self) -> str:
        lines = run("journalctl", f"_SYSTEMD_UNIT={self.name}", "--lines=3", "--output=cat", check=False)
        return f"`journalctl -u {self.name}` ends with: {lines.stdout.strip()}"


def read_environment(path: str | Path) -> Environment:
    return parse_environment(read_text(path) or "")


def read_json(path: Path) -> Json:
    try:
        return dict(json.loads(read_text(path) or "{}"))
    except ValueError:
        return {}
