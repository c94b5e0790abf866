"""The released commits, and installations of them built from git history."""

import os
import subprocess
import sys
import sysconfig
import tomllib
import venv
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
RECORDS = Path(__file__).parent / "records"
RECORDED = sorted(folder.name for folder in RECORDS.glob("*"))
FIRST, SECOND = "107aaaf", "14b60f5"
RELEASED = (
    FIRST,
    SECOND,
    "6c12b2b",
    "69f7414",
    "d40797c",
    "719f4e1",
    "b8464b4",
    "5eec7b5",
    "26b0ab0",
    "dc556d9",
    "ca15d87",
    "dc82a79",
    "235aa7d1",
)
"""The other records are of earlier commits at the same levels."""
PREVIOUS = RELEASED[-1]
"""The release whose programs keep working, and from which a rolling upgrade starts."""
VARIABLES = {}
"""Settings for every program that an installation runs; tests patch it."""


@dataclass(frozen=True)
class Installation:
    """A source tree, and the directory with its `python` and `raftos`."""

    source: Path
    bin: Path

    def run(self, program, *arguments, home, stdin=b"", check=True, timeout_s=120, variables=()):
        environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTOS_")}
        environment.update(variables)
        done = subprocess.run(
            [self.bin / program, *map(str, arguments)],
            cwd=self.source,  # `python -m raftos` imports from the working directory first.
            env={**environment, **VARIABLES, "RAFTOS_HOME": str(home), "RAFTOS_USER": "test"},
            input=stdin,
            capture_output=True,
            check=False,
            timeout=timeout_s,
        )
        assert not check or done.returncode == 0, (arguments, done.stderr.decode(), done.stdout[-2000:])
        return done

    def cli(self, *arguments, **options):
        return self.run("raftos", *arguments, **options).stdout.decode()


CURRENT = Installation(ROOT, Path(sys.executable).parent)


def build(commit, folder):
    """Install a commit without a network: its own source, with the libraries of this environment."""
    source, environment = folder / "source", folder / "venv"
    source.mkdir(parents=True)
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, check=True, capture_output=True).stdout
    subprocess.run(["tar", "-xC", source], input=archive, check=True)
    venv.create(environment, symlinks=True)
    (packages,) = environment.glob("lib/*/site-packages")
    (packages / "release.pth").write_text(f"{source}\n{source / 'cli'}\n{sysconfig.get_path('purelib')}\n")
    version = tomllib.loads((source / "pyproject.toml").read_text())["project"]["version"]
    (metadata := packages / f"raftos_cluster-{version}.dist-info").mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: raftos-cluster\nVersion: {version}\n")
    program = environment / "bin" / "raftos"
    program.write_text(f"#!{environment}/bin/python\nfrom raftos_cli.entry import main\nmain()\n")
    program.chmod(0o755)
    return Installation(source, program.parent)
