"""The root command of the CLI, and the only place where errors become exit codes.

    0  ok                       3  not found                     5  no quorum, unreachable, outcome unknown
    1  failed                   4  conflict (version, exists)    6  denied
    2  bad usage or input     130  interrupted                 141  stdout was closed; see closed_pipe.py

An expected error prints a message and a hint on stderr, or one JSON object with `-o json`. An unexpected
error is a bug: it prints a traceback and says where to report it.
"""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from typing import Any, NoReturn

import click

from raftos.common.portable import IS_LINUX, require_linux
from raftos.errors import ErrorBody, InvalidInput, RaftosError
from raftos_cli.common.base import Group, Invocation
from raftos_cli.common.closed_pipe import exit_code_after_broken_pipe, ignoring_closed_stdout
from raftos_cli.common.hints import hint_for, hint_for_usage
from raftos_cli.common.output import AS_JSON, report_error
from raftos_cli.summaries import SUMMARIES

INTERRUPTED = 130
COMPLETE = "_RAFTOS_COMPLETE"
"""The environment variable through which a shell requests completions; see common/completion.py."""
REPORT_TO = "the project's issue tracker"
FULL = {errno.ENOSPC, errno.EDQUOT}
"""The errno values of a full file system and an exceeded disk quota."""

SECTIONS = {
    "Cluster Setup Commands": {
        "dev": "raftos_cli.dev.commands",
        "init": "raftos_cli.membership",
        "join": "raftos_cli.membership",
        "start": "raftos_cli.start",
        "leave": "raftos_cli.membership",
    },
    "Data Commands": {
        "kv": "raftos_cli.kv.commands",
        "lock": "raftos_cli.lock",
        "fs": "raftos_cli.fs.commands",
        "secret": "raftos_cli.secret",
        "replicated": "raftos_cli.replicated",
        "chat": "raftos_cli.chat.commands",
    },
    "Task Commands": {
        "run": "raftos_cli.job.run",
        "flow": "raftos_cli.job.flow",
        "task": "raftos_cli.task.commands",
        "service": "raftos_cli.service.commands",
        "volume": "raftos_cli.volume",
        "session": "raftos_cli.session.commands",
        "trigger": "raftos_cli.trigger.commands",
        "apply": "raftos_cli.apply.command",
        "gateway": "raftos_cli.gateway.commands",
        "exec": "raftos_cli.exec",
    },
    "Monitoring Commands": {
        "status": "raftos_cli.status",
        "doctor": "raftos_cli.doctor.command",
        "alarm": "raftos_cli.alarm",
        "logs": "raftos_cli.logs.command",
        "dashboard": "raftos_cli.dashboard",
        "events": "raftos_cli.events",
        "ps": "raftos_cli.ps",
        "top": "raftos_cli.ps",
    },
    "Access Commands": {
        "login": "raftos_cli.login",
        "logout": "raftos_cli.login",
        "whoami": "raftos_cli.login",
        "context": "raftos_cli.context",
        "user": "raftos_cli.user",
        "team": "raftos_cli.team",
        "token": "raftos_cli.token",
        "policy": "raftos_cli.policy",
        "audit": "raftos_cli.audit",
    },
    "Administration Commands": {
        "node": "raftos_cli.node",
        "leader": "raftos_cli.leader",
        "level": "raftos_cli.level",
        "quota": "raftos_cli.quota",
        "backup": "raftos_cli.backup",
        "snapshot": "raftos_cli.snapshot",
        "encryption": "raftos_cli.encryption",
        "recover": "raftos_cli.recover",
    },
    "Accounting Commands": {
        "usage": "raftos_cli.usage",
        "budget": "raftos_cli.budget",
        "ledger": "raftos_cli.ledger.commands",
    },
    "Other Commands": {
        "shell": "raftos_cli.shell.commands",
        "bench": "raftos_cli.bench.commands",
        "completion": "raftos_cli.completion",
        "version": "raftos_cli.version",
    },
}
"""Heading in `raftos --help` -> command -> the module that defines it."""
FILES = {name: module for files in SECTIONS.values() for name, module in files.items()}
LINUX_ONLY = {*SECTIONS["Cluster Setup Commands"], "encryption", "gateway", "recover"}
"""Commands whose modules can be imported only on Linux."""


class Root(Group):
    """The root command. `main` always exits the process, and maps each error to its exit code."""

    def main(self, args: Sequence[str] | None = None, prog_name: str | None = None, **_: Any) -> NoReturn:  # type: ignore[override]
        if instruction := os.environ.get(COMPLETE):
            from raftos_cli.common.completion import handle_completion

            sys.exit(handle_completion(self, instruction))
        sys.exit(self.run(list(sys.argv[1:] if args is None else args)))

    def run(self, arguments: list[str], shell: Invocation | None = None) -> int:
        """Run one command line and return its exit code. `shell` is the enclosing `raftos shell`, if any."""
        if arguments[:1] == ["help"]:
            arguments = [*arguments[1:], "--help"]
        if arguments[:1] == ["--version"]:
            arguments = ["version", *arguments[1:]]
        run = Invocation(shell)
        as_json = wants_json(arguments, otherwise=run.output.as_json)
        try:
            code = super().main(arguments, prog_name="raftos", standalone_mode=False, obj=run)
            with ignoring_closed_stdout():  # The command has ended, so its exit code stands.
                sys.stdout.flush()
        except click.ClickException as error:
            return _usage(error, as_json=as_json)
        except RaftosError as error:
            report_error(error.body(), as_json=as_json, hint=hint_for(error, run.command))
            return error.exit_code
        except (KeyboardInterrupt, click.Abort):
            return INTERRUPTED
        except OSError as error:
            return _report_os_error(error, as_json=as_json)
        except UnicodeEncodeError as error:
            return _report_encoding_error(error, arguments, as_json=as_json)
        except Exception as error:  # noqa: BLE001 - any other error is a bug, reported with its traceback
            return _report_bug(error, as_json=as_json)
        return code if isinstance(code, int) else 0

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if IS_LINUX or cmd_name not in LINUX_ONLY:
            return super().get_command(ctx, cmd_name)
        return click.Command(
            cmd_name,
            context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
            callback=partial(require_linux, f"`raftos {cmd_name}`"),
            help="Available only on Linux.",
        )

    def summary_of(self, ctx: click.Context, name: str) -> str | None:
        is_available = IS_LINUX or name not in LINUX_ONLY
        return SUMMARIES[name] if is_available and name in SUMMARIES else super().summary_of(ctx, name)

    def sections(self, ctx: click.Context) -> dict[str, list[str]]:
        return {title: list(files) for title, files in SECTIONS.items()}

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except BrokenPipeError:
            # Handled here, because click would exit with code 1.
            return exit_code_after_broken_pipe(is_only_printing=ctx.obj.is_only_printing)


def wants_json(arguments: Sequence[str], *, otherwise: bool = False) -> bool:
    """Return whether the arguments request `-o json` or `jsonl`, even if the rest cannot be parsed."""
    before = arguments[: arguments.index("--")] if "--" in arguments else arguments
    as_json = otherwise
    for option, value in pairwise(["", *before]):
        form = value if option in {"-o", "--output"} else value.removeprefix("-o").removeprefix("--output=")
        if option in {"-o", "--output"} or form != value:
            as_json = form in AS_JSON
    return as_json


def _usage(error: click.ClickException, *, as_json: bool) -> int:
    """Print a usage error with its hint, and return the exit code."""
    context = error.ctx if isinstance(error, click.UsageError) else None
    if context is not None and not as_json:
        click.echo(f"{context.get_usage()}\n", err=True)
    body = ErrorBody("invalid", " ".join(error.format_message().split()))  # Join click's multi-line text.
    option = error.option_name if isinstance(error, click.NoSuchOption) else None
    report_error(
        body, as_json=as_json, hint=hint_for_usage(context.command_path if context else "raftos", option)
    )
    return InvalidInput.exit_code


def _report_os_error(error: OSError, *, as_json: bool) -> int:
    """Report a local OS error, such as a full disk, without treating it as a bug."""
    where = f": {error.filename}" if error.filename else ""
    remedy = "; free some space, or choose another path" if error.errno in FULL else ""
    report_error(ErrorBody("failed", f"{error.strerror or error}{where}{remedy}"), as_json=as_json)
    return 1


def _report_encoding_error(error: UnicodeEncodeError, arguments: Sequence[str], *, as_json: bool) -> int:
    """Name the input whose bytes are not UTF-8. Arguments and variables may be secret, so none is quoted."""
    character = error.object[error.start : error.start + 1]
    if not "\ud800" <= character <= "\udfff":
        return _report_bug(error, as_json=as_json)
    inputs = {f"argument {number}": each for number, each in enumerate(arguments, 1)}
    inputs |= {
        f"the variable {name}": each for name, each in os.environ.items() if name.startswith("RAFTOS_")
    }
    name = next((name for name, each in inputs.items() if character in each), "a file name or variable")
    report_error(ErrorBody("invalid", f"{name} is not valid UTF-8; convert it"), as_json=as_json)
    return InvalidInput.exit_code


def _report_bug(error: Exception, *, as_json: bool) -> int:
    """Report an unexpected error as a missing module or as a bug, and return the exit code 1."""
    from raftos.common.system import describe_missing_module

    if message := describe_missing_module(error):
        report_error(ErrorBody("failed", message), as_json=as_json)
        return 1
    message = f"unexpected {type(error).__name__}: {error}; this is a bug, please report it to {REPORT_TO}"
    if not as_json:
        import traceback

        traceback.print_exception(error)
    report_error(ErrorBody("fault", message), as_json=as_json)
    return 1


root = Root(
    "raftos",
    files=FILES,
    help="A Raft-replicated cluster service: key-value store, task scheduler, file store and chat.",
    examples="""
        raftos dev start --detach       start three local members
        raftos kv put greeting hello    write a key
        raftos status                   show the leader and member health
        raftos help COMMAND             show help for a command
    """,
)


def main() -> NoReturn:
    root.main()
