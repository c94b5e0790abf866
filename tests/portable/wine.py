"""Windows Python under Wine: the interpreter from conda-forge, and the pinned wheels from PyPI."""

import os
import subprocess
import tomllib
import venv

from packaging.requirements import Requirement

from tests.deploy.tools import output, program
from tools.markdown import ROOT

CLI = ("-c", "from raftos_cli.entry import main; main()")


class Wine:
    def __init__(self, directory):
        self._wine, self._python = program("wine", "wine wine64"), directory / "python"
        self.environment = {
            **{name: value for name, value in os.environ.items() if name in {"PATH", "HOME"}},
            "LC_ALL": "C.UTF-8",
            "WINEPREFIX": str(directory / "prefix"),
            "WINEDEBUG": "-all",
            "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe=",
            "WINEPATH": f"Z:{self._python}/Library/bin",
            "PYTHONPATH": f"Z:{ROOT};Z:{ROOT}/cli",
            "PYTHONPYCACHEPREFIX": f"Z:{directory}/bytecode",
        }

    def install(self):
        create = ("create", "-yq", "--platform", "win-64", "-c", "conda-forge")
        output(program("micromamba"), *create, "-p", self._python, "python=3.11")
        project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
        packages = self._python / "Lib/site-packages"
        # pip evaluates markers for Linux.
        wanted = [
            each.name
            for each in map(Requirement, project["dependencies"])
            if not each.marker or each.marker.evaluate({"sys_platform": "win32"})
        ]
        venv.create(installer := self._python.with_name("installer"), with_pip=True, symlinks=True)
        pip, pins = installer / "bin/pip", ("--constraint", ROOT / "requirements/dev.txt")
        output(pip, "wheel", "--use-pep517", *pins, "-w", installer, "pysyncobj")  # PyPI has only its source.
        output(
            pip, "install", "--find-links", installer, "--no-compile", "--only-binary=:all:",
            "--platform=win_amd64", "--python-version=3.11", "--target", packages,
            *pins, "colorama", *wanted,
        )  # fmt: skip
        (metadata := packages / f"raftos_cluster-{project['version']}.dist-info").mkdir()
        (metadata / "METADATA").write_text(f"Name: {project['name']}\nVersion: {project['version']}\n")
        # Extensions written in Rust need this library, which Wine 8 lacks.
        definition = self._python / "bcryptprimitives.def"
        definition.write_text("EXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
        output(
            program("ld", "binutils"),
            "-mi386pep",
            "--shared",
            "-e0",
            definition,
            "-o",
            definition.with_suffix(".dll"),
        )

    def start(self):
        """Start Wine's services now, so that they do not inherit the pipes of a command."""
        self._python.with_name("prefix").mkdir(exist_ok=True)
        for command in (["wineserver", "-p60"], [self._wine, "wineboot"]):
            subprocess.run(command, env=self.environment, check=True, timeout=200)

    def close(self):
        """Stop the processes of this prefix."""
        subprocess.run(["wineserver", "-k"], env=self.environment, check=False, timeout=60)

    def python(self, *arguments, stdin="", code=0):
        done = subprocess.run(
            [self._wine, self._python / "python.exe", *arguments],
            env=self.environment,
            input=stdin,
            encoding="utf-8",
            errors="replace",
            capture_output=True,
            check=False,
            timeout=120,
        )
        assert done.returncode == code, done.stderr
        assert "Traceback" not in done.stderr, done.stderr
        return done.stderr if code else done.stdout

    def cli(self, line, *more, **options):
        return self.python(*CLI, *line.split(), *more, **options)
