"""Checks a host's future settings with its future build, before any daemon restarts."""

import json
import pwd
from pathlib import Path
from tempfile import TemporaryDirectory

from .builds import BUILDS, RECIPE_BUILD
from .model import Environment, Failure, Json
from .system import read_text, run, write_file
from .unit import Unit

USERS = {"member": "raftos", "agent": "root"}


def validate(specs: list[Json], schedule: str | None) -> None:
    """Raise Failure if a daemon or the backup timer would reject its settings."""
    if schedule:
        run("systemd-analyze", "calendar", "--", schedule)
    for spec in specs:
        unit = Unit(spec["kind"])
        _require_shipped_unit(unit, spec["build"])
        variables = unit.variables_with(spec["settings"])
        with TemporaryDirectory(dir="/run") as scratch:
            if unit.kind == "member":
                _create_user()
                variables["RAFTOS_SECRET_FILE"] = f"{scratch}/secret"
                write_file(f"{scratch}/secret", "\n".join(spec["secrets"]), owner="raftos")
                Path(scratch).chmod(0o711)
            report = _check(unit, spec["build"], variables)
        from_inventory = spec["settings"].keys() - spec["adopted"].keys()
        unknown = [f"{name} is unknown" for name in report["unknown"] if name in from_inventory]
        if problems := report["errors"] + unknown:
            raise Failure(f"{'; '.join(problems)}; correct raftos_{unit.kind}_settings")


def _check(unit: Unit, build: str, variables: Environment) -> Json:
    command: list[str | Path] = [BUILDS / build / "bin/raftos", "start", "--check", "-o", "json"]
    if unit.kind == "agent":
        command.append("--agent")
    done = run(*command, environment=variables, user=USERS[unit.kind], check=False)
    if not done.stdout:
        return {"errors": [done.stderr.strip()], "unknown": []}
    return dict(json.loads(done.stdout))


def _create_user() -> None:
    try:
        pwd.getpwnam("raftos")
    except KeyError:
        run("useradd", "--system", "--home-dir=/var/lib/raftos", "--shell=/usr/sbin/nologin", "raftos")


def _require_shipped_unit(unit: Unit, build: str) -> None:
    """Raise Failure if replacing the unit file in /etc would drop the operator's changes."""
    own = read_text(unit.recipe_file)
    shipped = [each / "share/raftos/systemd" / unit.name for each in (RECIPE_BUILD, BUILDS / build)]
    if own is not None and own not in map(read_text, shipped):
        raise Failure(
            f"{unit.recipe_file} is not the shipped unit; move your changes to a drop-in with "
            f"`systemctl edit {unit.name}`, and copy {shipped[-1]} over it"
        )
