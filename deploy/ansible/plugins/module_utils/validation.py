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
CHECK_WITH_0_9 = """
import json, pathlib, sys
from raftos import config, errors
from raftos.config import env
file = pathlib.Path(sys.argv[1])
found = []
try:
    env.read_overrides()
    if file.exists():
        env.apply_overrides(config.load_agent(file) or config.load(file))
except errors.RaftosError as error:
    found.append(error.message)
print(json.dumps({"errors": found, "unknown": []}))
"""
"""Stands in for `raftos start --check`, which that version lacks."""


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
    programs = BUILDS / build / "bin"
    command: list[str | Path] = [programs / "raftos", "start", "--check", "-o", "json"]
    if build.startswith("0.9."):
        command = [programs / "python", "-c", CHECK_WITH_0_9, unit.folder / "member.json"]
    elif unit.kind == "agent":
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
