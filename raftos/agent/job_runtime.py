"""The Python and uv with which this node runs jobs, and the launcher's command line.

An isolated task may be unable to read the daemon's installation. It then runs the launcher from an archive
beside the scratch directories, with the first Python that the task user can execute. The archive is named
after its contents, because a running launcher still imports from it after an upgrade.
"""

from __future__ import annotations

import hashlib
import os
import pwd
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from raftos.agent import programs
from raftos.agent.supervisor.commands import is_own_folder
from raftos.agent.supervisor.spawn import SHELL_PATH
from raftos.launcher import layout

PROBE_S = 10
_PROBE = "import _ssl, sys, zlib; sys.exit(sys.version_info < (3, 11))"
_MAIN = "import sys; sys.path.append(sys.argv.pop(1)); from raftos.launcher.{} import main; sys.exit(main())"
_CA_VARIABLES = ("SSL_CERT_FILE", "SSL_CERT_DIR")


class JobRuntime:
    """`user` is the task user, or None for the daemon's own; `work` holds the scratch directories."""

    def __init__(self, user: str | None, work: Path, task_env: Mapping[str, str]) -> None:
        self._user = user
        self._archive = work / "launcher.zip"
        self._is_current = False
        paths = (task_env.get("PATH"), str(Path(sys.executable).parent), os.environ.get("PATH"), SHELL_PATH)
        self._directories = dict.fromkeys(":".join(filter(None, paths)).split(":"))
        self._python = self._find("python3", "-IS", "-c", _PROBE)
        self._uv = self._find("uv", "--version")
        self._cli = self._find("raftos", "--version")

    def labels(self) -> dict[str, str]:
        """Return the node labels that say which kinds of job this node can run."""
        problem = f"no: {self._user or 'the task user'} cannot run any python3 of version 3.11 or later"
        return {
            layout.LAUNCHER_LABEL: "yes" if self._python else problem,
            **dict.fromkeys(layout.IMPLIED_LABELS, "yes"),
            layout.UV_LABEL: "yes" if self._uv else "no",
            layout.CLI_LABEL: "yes" if self._cli else "no",
            "arch": os.uname().machine,
        }

    def prepare(self, argv: list[str]) -> tuple[list[str], dict[str, str]]:
        """Return the command and default variables of a job."""
        if self._python is None:
            return argv, {}
        try:
            self._write_archive()
        except OSError as error:  # The attempt fails with this message as its reason.
            return ["sh", "-c", 'echo "$0" >&2; exit 125', f"cannot install the job launcher: {error}"], {}
        variables = {name: os.environ[name] for name in _CA_VARIABLES if name in os.environ}
        if self._uv:
            variables[layout.UV_VARIABLE] = self._uv
        if self._cli:
            variables[layout.CLI_VARIABLE] = self._cli
        return [self._python, "-IS", "-c", _MAIN.format("main"), str(self._archive), *argv[1:]], variables

    def fork_server(self) -> list[str] | None:
        """The command of the server that forks the launchers of `prepare`; None if jobs cannot run."""
        if self._python is None:
            return None
        return [self._python, "-IS", "-c", _MAIN.format("fork_server"), str(self._archive)]

    def eviction_command(self, cache: Path) -> list[str] | None:
        """The command with which a task user cleans its cache; None if jobs cannot run. Raises OSError."""
        if self._python is None:
            return None
        self._write_archive()
        program = _MAIN.format("eviction")
        return [self._python, "-IS", "-c", program, str(self._archive), str(cache), self._uv or ""]

    def remove_archives(self) -> None:
        """Delete the archives of all versions. No launcher may be running."""
        with suppress(OSError):
            if is_own_folder(str(self._archive.parent)):
                for archive in self._archive.parent.glob("launcher*.zip"):
                    archive.unlink()

    def _find(self, name: str, *probe: str) -> str | None:
        """Return the path of the first program of this name that the task user can run, if any."""
        candidates = (f"{each}/{name}" for each in self._directories if each.startswith("/"))
        return next((each for each in candidates if self._can_run(each, probe)), None)

    def _can_run(self, program: str, arguments: Sequence[str]) -> bool:
        """Return whether the task user can run a program with these arguments."""
        if not os.access(program, os.X_OK):
            return False
        if self._user is None:
            return True
        account = pwd.getpwnam(self._user)
        with suppress(OSError, subprocess.SubprocessError):
            programs.run_blocking(
                [program, *arguments], PROBE_S, user=account.pw_uid, group=account.pw_gid, extra_groups=[],
                env={"PATH": SHELL_PATH}, cwd="/",
            )  # fmt: skip
            return True
        return False

    def _write_archive(self) -> None:
        """Write the launcher's modules into a zip archive that tasks can read, unless it is up to date."""
        if self._is_current and self._archive.exists() and is_own_folder(str(self._archive.parent)):
            return
        import py_compile
        import zipfile

        work = self._archive.parent
        work.mkdir(exist_ok=True)
        if not is_own_folder(str(work)):
            raise PermissionError(f"{work} belongs to another user; remove it")
        work.chmod(0o711)
        part = self._archive.with_suffix(".part")
        bytecode = self._archive.with_suffix(".pyc")
        unchecked = py_compile.PycInvalidationMode.UNCHECKED_HASH
        with zipfile.ZipFile(part, "w") as archive:
            archive.writestr("raftos/__init__.py", "")
            for source in sorted(Path(layout.__file__).parent.glob("*.py")):
                archive.writestr(f"raftos/launcher/{source.name}", source.read_bytes())
                # Otherwise every job would compile it. Another version of Python uses the source.
                py_compile.compile(str(source), str(bytecode), invalidation_mode=unchecked)
                archive.writestr(f"raftos/launcher/{source.stem}.pyc", bytecode.read_bytes())
        bytecode.unlink()
        part.chmod(0o644)
        entries = [(each.filename, each.CRC, each.header_offset) for each in archive.infolist()]
        self._archive = work / f"launcher-{hashlib.sha256(repr(entries).encode()).hexdigest()[:12]}.zip"
        part.replace(self._archive)
        self._is_current = True
