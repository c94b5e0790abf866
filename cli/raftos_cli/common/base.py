"""Base classes of all commands: the common options, the help layout and access to the cluster.

`--endpoint`, `--context`, `--timeout` and `-o` are accepted before or after any subcommand. They are stored
in the `Invocation`, and the rightmost wins. Every help page has a description, options, common options and
examples.

Every command imports this module, so it imports the client and Rich only when they are needed.
"""

from __future__ import annotations

import importlib
import math
import re
import time
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from inspect import cleandoc
from types import ModuleType
from typing import TYPE_CHECKING, Any

import click

from raftos.errors import RaftosError, Unavailable
from raftos_cli.common.closed_pipe import ignoring_closed_stdout, only_prints
from raftos_cli.common.grammar import aliases_of, creating
from raftos_cli.common.hints import hint_for, suggest_command
from raftos_cli.common.output import FORMATS, Output, report_error
from raftos_cli.common.wait_notice import waiting
from raftos_cli.common.words import check_words

if TYPE_CHECKING:
    from click import ParamType as ParamType

    from raftos.client import Client
else:

    class ParamType(click.ParamType):
        """Accepts a type argument, which click's own class does only from 8.4."""

        def __class_getitem__(cls, _: object) -> type:
            return cls


DEFAULT_TIMEOUT_S = 10.0


class WaitTimeout(Unavailable):
    """Exits 5, also in a command that otherwise passes on the exit code of its task."""


class Invocation:
    """One run of the CLI: its common options, and the client and output that they select.

    A command in `raftos shell` inherits the shell's options unless it overrides them.
    """

    def __init__(self, shell: Invocation | None = None) -> None:
        self.shell = shell
        self.given: ChainMap[str, Any] = shell.given.new_child() if shell else ChainMap()
        self.command = "raftos"
        self.is_served = False
        """If true, the command reports outages itself, so no "waiting for the cluster" notice is shown."""
        self.is_only_printing = False
        """If true, a reader that closes stdout early is no failure."""
        self._warned: set[str] = set()

    @property
    def endpoints(self) -> tuple[str, ...]:
        # The options of this command alone: its --context overrides an --endpoint inherited from `raftos
        # shell`.
        here: Mapping[str, Any] = self.given.maps[0]
        given = (here if "context" in here else self.given).get("endpoints", ())
        words = tuple(each.strip() for listed in given for each in listed.rstrip(", ").split(","))
        if all(":" in word for word in words):
            return words
        from raftos.dev.place import endpoints_by_name

        named = endpoints_by_name(self.context)
        return tuple(named.get(word, word) for word in words)

    @property
    def context(self) -> str | None:
        return self.given.get("context")

    @property
    def chosen_timeout_s(self) -> float | None:
        return self.given.get("timeout_s")

    @property
    def timeout_s(self) -> float:
        return self.chosen_timeout_s or DEFAULT_TIMEOUT_S

    @property
    def wait_timeout_s(self) -> float | None:
        return self.given.get("wait_timeout_s")

    @property
    def service_wait_s(self) -> float:
        """The SDK's own limit on the wait for a service, moved beyond `--wait-timeout`."""
        from raftos.client import services

        return services.WAIT_S + (self.wait_timeout_s or 0)

    @property
    def format(self) -> str:
        return str(self.given.get("format", "table"))

    @property
    def output(self) -> Output:
        return Output(self.format)

    def report(self, error: RaftosError) -> None:
        """Print an error on stderr in the selected format, with a hint unless the format is JSON."""
        report_error(error.body(), as_json=self.output.as_json, hint=hint_for(error, self.command))

    def warn_once(self, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            self.output.warn(message)

    @contextmanager
    def input_warnings(self) -> Iterator[None]:
        """Print the SDK's warnings about input as the CLI's own."""
        import logging

        from raftos.common.textinput import WARNINGS

        def divert(record: logging.LogRecord) -> bool:
            self.warn_once(record.getMessage())
            return False

        logging.getLogger(WARNINGS).filters.insert(0, divert)  # Ahead of an enclosing `raftos shell`.
        try:
            yield
        finally:
            logging.getLogger(WARNINGS).removeFilter(divert)

    @contextmanager
    def limited_wait(self, subject: str, show: str, *, has_begun: bool = True) -> Iterator[None]:
        """Limit the block's SDK calls by `--wait-timeout`, then raise WaitTimeout, which suggests `show`.

        Until then they outlast an outage. `has_begun` says that the command has reached the cluster.
        """
        from raftos.client.blocking import DeadlinePassed, deadline
        from raftos.client.outages import Wait

        self.is_served |= has_begun
        try:
            with deadline(self.wait_timeout_s), Wait(has_begun=has_begun).active():
                yield
        except DeadlinePassed:
            raise WaitTimeout(
                f"stopped waiting for {subject}, which continues; see `raftos {show}`"
            ) from None

    def outlasting(self, *, has_begun: bool = True) -> AbstractContextManager[None]:
        """Return a context in which SDK calls retry through an outage, until `--wait-timeout`.

        Unlike `limited_wait`, it does not end a call that makes progress, such as a download.
        """
        from raftos.client.outages import Wait

        self.is_served |= has_begun
        deadline = time.monotonic() + (self.wait_timeout_s or math.inf)
        return Wait(has_begun=has_begun, deadline=deadline).active()

    @contextmanager
    def client(self, timeout_s: float | None = None) -> Iterator[Client]:
        """Yield a client for the selected endpoints and context. Raises InvalidInput, Unreachable."""
        from raftos.client import Client, arguments

        limit_s = timeout_s or self.timeout_s
        with (
            Client(list(self.endpoints) or None, context=self.context, timeout_s=limit_s) as client,
            waiting(self, limit_s),
        ):
            arguments.log.disabled = True  # Its warnings are about Python's spellings.
            try:
                yield client
            finally:
                arguments.log.disabled = False


pass_invocation = click.make_pass_decorator(Invocation, ensure=True)
stale_option = click.option(
    "--stale", is_flag=True, help="Read one member's local state: faster, but possibly out of date."
)


class Parsed(ParamType[Any]):
    """A parameter type backed by a parse function that raises ValueError for invalid text."""

    name = "value"

    def __init__(self, parse: Callable[[str], Any]) -> None:
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return self._parse(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


def parsers() -> ModuleType:
    """Return the module of option parsers, imported lazily to keep startup fast."""
    from raftos.client.options import values

    return values


class Duration(Parsed):
    """A positive duration, converted to seconds. `or_none` also allows zero."""

    name = "duration"

    def __init__(self, *, or_none: bool = False) -> None:
        super().__init__(lambda text: parsers().parse_duration(text, allow_zero=or_none))


def duration_text(time_ms: int) -> str:
    """Format a duration in the largest unit that is exact: 7d, 90m."""
    from raftos.client.options.values import UNITS_S

    unit = next((unit for unit in reversed(UNITS_S) if time_ms % round(UNITS_S[unit] * 1000) == 0), "ms")
    return f"{time_ms // round(UNITS_S[unit] * 1000)}{unit}"


class Moment(Parsed):
    """A point in time, in milliseconds since 1970; see `parse_time`."""

    name = "time"

    def __init__(self, *, bare_seconds: bool = False) -> None:
        super().__init__(lambda text: parsers().parse_time_ms(text, bare_seconds=bare_seconds))

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if re.fullmatch("20[0-9]{2}(0[1-9]|1[0-2])?", str(value)):
            self.fail(f"write a date like {value[:4]}-01-01, or {value}s for seconds ago", param, ctx)
        return super().convert(value, param, ctx)


class Pair(Parsed):
    """A command-line parameter of the form `NAME=VALUE`."""

    name = "pair"

    def __init__(self) -> None:
        super().__init__(lambda text: parsers().parse_pair(text))


class WholeNumber(Parsed):
    """An integer parameter from `minimum` to `maximum`, inclusive."""

    name = "number"

    def __init__(self, minimum: int, maximum: int | None = None) -> None:
        super().__init__(lambda text: parsers().whole_number(minimum, maximum)(text))  # noqa: PLW0108 - defers the import


class Text(ParamType[str]):
    """A string parameter that must be valid UTF-8, such as a key or a name."""

    name = "text"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        text = str(value)
        if any("\ud800" <= character <= "\udfff" for character in text):
            self.fail("it is not valid UTF-8", param, ctx)
        return text


def context_names(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete the name of a saved context."""
    from raftos.client import contexts

    return [name for name in contexts.load().contexts if name.startswith(incomplete)]


def _store_option(name: str) -> Callable[[click.Context, click.Parameter, Any], None]:
    """Return a click callback that stores an option's value in the `Invocation` as `name`."""

    def remember(ctx: click.Context, _param: click.Parameter, value: Any) -> None:
        if value not in (None, ()):
            ctx.ensure_object(Invocation).given[name] = value

    return remember


def _wait_timeout_option() -> click.Option:
    return click.Option(
        ["--wait-timeout"],
        type=Duration(),
        expose_value=False,
        callback=_store_option("wait_timeout_s"),
        help="Stop waiting after this long, and exit 5. Nothing is cancelled.",
    )


def common_options() -> list[click.Option]:
    return [
        click.Option(
            ["--endpoint"],
            multiple=True,
            metavar="URL",
            expose_value=False,
            callback=_store_option("endpoints"),
            help="Member URLs, as A,B or repeated (or RAFTOS_ENDPOINTS).",
        ),
        click.Option(
            ["--context"],
            metavar="NAME",
            expose_value=False,
            callback=_store_option("context"),
            shell_complete=context_names,
            help="Use this context instead of the current one.",
        ),
        click.Option(
            ["--timeout"],
            type=Duration(),
            metavar="DURATION",
            expose_value=False,
            callback=_store_option("timeout_s"),
            help="Request timeout, like 30s or 5m.  [default: 10s]",
        ),
        click.Option(
            ["-o", "--output"],
            type=click.Choice(FORMATS),
            expose_value=False,
            is_eager=True,
            callback=_store_option("format"),
            help="Output format: table, json, jsonl (one object per line) or name.",
        ),
    ]


class DeferredOptions(click.Option):
    """A placeholder for options that are built at first use, because `raftos --help` loads every command."""

    def __init__(self, flags: Sequence[str], build: Callable[[], Sequence[click.Parameter]]) -> None:
        super().__init__(flags)
        self.build = build


def expand_options(params: Sequence[click.Parameter]) -> list[click.Parameter]:
    """Replace each `DeferredOptions` placeholder by the options that it builds."""
    return [
        each
        for param in params
        for each in (param.build() if isinstance(param, DeferredOptions) else [param])
    ]


class Command(click.Command):
    """A command with the common options and examples. `waits`, or a --wait flag, adds --wait-timeout.

    `clears` names the parameters whose stored value `""` removes; see `words.py`.
    """

    @property
    def params(self) -> list[click.Parameter]:
        self._params[:] = expand_options(self._params)
        return self._params

    @params.setter
    def params(self, params: list[click.Parameter]) -> None:
        self._params = params

    def __init__(
        self, *args: Any, examples: str = "", waits: bool = False, clears: Sequence[str] = (), **settings: Any
    ) -> None:
        self.clears = clears
        settings.setdefault("context_settings", {}).setdefault("help_option_names", ["-h", "--help"])
        self.common = common_options()
        self.examples = cleandoc(examples).splitlines()
        own = settings.get("params") or []
        if waits or any(each.name == "wait" and each.is_flag for each in own):
            own = [*own, _wait_timeout_option()]
        settings["params"] = [*own, *self.common]
        super().__init__(*args, **settings)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not ctx.resilient_parsing:
            check_words(ctx, args, clears=self.clears)
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        run = ctx.ensure_object(Invocation)
        run.command = ctx.command_path
        run.is_only_printing = only_prints(ctx.command_path.partition(" ")[2], ctx.params)
        if run.wait_timeout_s and (ctx.params.get("wait") is False or ctx.params.get("detach")):
            raise click.UsageError("--wait-timeout does not apply without --wait, or with --detach.", ctx)
        with nullcontext() if isinstance(self, Group) else run.input_warnings():
            return super().invoke(ctx)

    def get_help_option(self, ctx: click.Context) -> click.Option | None:
        option = super().get_help_option(ctx)
        if option is not None:
            option.callback = _show_help
        return option

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        own: list[tuple[str, str]] = []
        common: list[tuple[str, str]] = []
        for param in self.get_params(ctx):
            record = param.get_help_record(ctx) if isinstance(param, click.Option) else None
            if record is not None:
                shared = param in self.common or param is self.get_help_option(ctx)
                (common if shared else own).append(record)
        _write_section(formatter, "Options", own)
        self.format_commands_section(ctx, formatter)
        _write_section(formatter, "Common options", common)

    def format_commands_section(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the help's list of subcommands. A plain command has none; `Group` overrides this."""

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if self.examples:
            with formatter.section("Examples"):
                for line in self.examples:
                    formatter.write(f"{'':{formatter.current_indent}}{line}\n")


def _show_help(ctx: click.Context, _param: click.Parameter, is_given: bool) -> None:
    if is_given and not ctx.resilient_parsing:
        with ignoring_closed_stdout():
            click.echo(ctx.get_help(), color=ctx.color)
        ctx.exit()


def _write_section(formatter: click.HelpFormatter, title: str, records: Sequence[tuple[str, str]]) -> None:
    if records:
        with formatter.section(title):
            formatter.write_dl(records, col_max=28)


class Group(Command, click.Group):
    """A command group that loads subcommands lazily and suggests corrections for unknown ones.

    `files` maps a command's name to the module that defines it. The help lists the commands of `first`
    before the others.
    """

    command_class = Command

    def __init__(
        self, *args: Any, files: Mapping[str, str] | None = None, first: Sequence[str] = (), **settings: Any
    ) -> None:
        self.files = dict(files or {})
        self._first = first
        super().__init__(*args, invoke_without_command=True, subcommand_metavar="COMMAND ...", **settings)
        self.no_args_is_help = False

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(dict.fromkeys([*self._first, *self.commands, *self.files]))

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in self.files:
            defined = vars(importlib.import_module(self.files[cmd_name]))
            candidates = defined.get(cmd_name), *defined.values()
            return next(
                each for each in candidates if isinstance(each, click.Command) and each.name == cmd_name
            )
        return self.commands.get(cmd_name)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0]
        if verb := self._aliases(ctx).get(name):
            command = self.commands[verb]
            return verb, creating(self.name or "", command) if name == "create" else command, args[1:]
        if self.get_command(ctx, name) is None and not ctx.resilient_parsing:
            likely = suggest_command(ctx.command_path, name, self.list_commands(ctx), "".join(args[1:2]))
            suggestion = f" Did you mean {likely!r}?" if likely else ""
            raise click.UsageError(f"There is no command {name!r}.{suggestion}", ctx)
        return super().resolve_command(ctx, args)

    def _aliases(self, ctx: click.Context) -> dict[str, str]:
        return aliases_of(self.name or "", self.commands) if ctx.parent else {}

    def invoke(self, ctx: click.Context) -> Any:
        # Detect a missing subcommand in the same way as click.Group.invoke.
        subcommand = vars(ctx).get("_protected_args") or vars(ctx).get("protected_args")  # Renamed in 8.2.
        if not (subcommand or ctx.args or ctx.resilient_parsing):
            with ignoring_closed_stdout():
                click.echo(ctx.get_help(), err=ctx.parent is not None)
            ctx.exit(2 if ctx.parent is not None else 0)
        return super().invoke(ctx)

    def format_commands_section(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, names in self.sections(ctx).items():
            summaries = ((name, self.summary_of(ctx, name)) for name in names)
            _write_section(formatter, title, [(name, text) for name, text in summaries if text is not None])
        aliases = self._aliases(ctx)
        common = [(name, aliases[name]) for name in ("ls", "show", "create", "rm") if name in aliases]
        _write_section(formatter, "Aliases", common)

    def summary_of(self, ctx: click.Context, name: str) -> str | None:
        """Return a command's line in this group's help; None if it is hidden."""
        command = self.get_command(ctx, name)
        return None if command is None or command.hidden else command.get_short_help_str(64)

    def sections(self, ctx: click.Context) -> dict[str, list[str]]:
        """Return the command names under each heading of the help."""
        return {"Commands": self.list_commands(ctx)}
