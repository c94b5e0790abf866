"""`raftos context`: manages the user's saved cluster connections and selects the current one."""

from __future__ import annotations

from typing import Any, BinaryIO

import click

from raftos.common.textinput import MAX_SECRET_BYTES, read_text
from raftos_cli.common.base import Group, Invocation, Text, context_names, pass_invocation
from raftos_cli.common.current_context import announcing_context, overriding_variables, report_overrides
from raftos_cli.common.output import Column, print_table

VERIFY_TIMEOUT_S = 2.0
"""Timeout in seconds for verifying a new context against its cluster."""

context = Group(
    "context",
    help="Manage saved cluster connections (contexts).",
    examples="""
        raftos context ls
        raftos context use dev
        raftos context add prod --endpoint URL --token-file -
        raftos --context other status      once, without switching
    """,
)


@context.command(
    "ls",
    examples="""
        raftos context ls
        raftos context ls -o json
    """,
)
@pass_invocation
def ls(run: Invocation) -> None:
    """List the saved contexts; a star marks the current one.

    Also names the environment variables that override it.
    """
    from raftos.client import contexts

    known = contexts.load()
    values = [_value(name, known) for name in sorted(known.contexts)]

    def table() -> None:
        columns = [Column(""), Column("CONTEXT"), Column("CLUSTER"), Column("ENDPOINTS", wraps=True)]
        rows = [
            ["*" if value["current"] else "", value["name"], value["cluster"], " ".join(value["endpoints"])]
            for value in values
        ]
        print_table(columns, rows)

    variables = overriding_variables(known.current)
    run.output.data({"current": known.current, "contexts": values, "overridden_by": variables}, table)
    report_overrides(run, known.current)
    if not values:
        run.output.say(
            "No context yet; `raftos dev start` creates one, `raftos context add` adds an existing cluster."
        )


@context.command(
    "add",
    examples="""
        raftos context add prod --endpoint URL --token-file token.txt
        raftos token show | sudo -u www raftos context add dev \\
            --endpoint http://127.0.0.1:4001 --token-file -
    """,
)
@click.argument("name", type=Text())
@click.option(
    "--token-file",
    type=click.File("rb"),
    required=True,
    metavar="FILE",
    help="The file with the cluster's token, as `raftos token show` prints it; - is stdin.",
)
@pass_invocation
def add(run: Invocation, name: str, token_file: BinaryIO) -> None:
    """Save the cluster at --endpoint as the context NAME.

    It becomes the current context only if there was none. A token that the cluster rejects is not saved.
    Exits 4 if NAME already exists.
    """
    from raftos.client import Client, contexts
    from raftos.errors import Conflict, InvalidInput, Unavailable

    token = read_text(token_file, MAX_SECRET_BYTES).strip()
    if not run.endpoints or not token:
        missing = "an address: --endpoint URL" if token else "a token: the output of `raftos token show`"
        raise InvalidInput(f"a context needs {missing}")
    if name in contexts.load().contexts:
        raise Conflict(f"context {name!r} already exists; remove it first with `raftos context rm {name}`")
    cluster = name
    try:
        with Client(run.endpoints, token=token, timeout_s=run.chosen_timeout_s or VERIFY_TIMEOUT_S) as client:
            cluster = client.status().cluster
    except Unavailable:
        run.output.say("The cluster is unreachable, so the token was not verified.")
    with announcing_context(run):
        contexts.put(name, contexts.Context(run.endpoints, token, cluster), use=False)
    run.output.record(_value(name, contexts.load()), name, lambda: None)
    if contexts.load().current != name:
        run.output.say(f"Added context {name}; `raftos context use {name}` makes it the current context.")


@context.command("rm", examples="raftos context rm prod")
@click.argument("name", type=Text(), shell_complete=context_names)
@pass_invocation
def rm(run: Invocation, name: str) -> None:
    """Remove the context NAME. The cluster is not affected."""
    from raftos.client import contexts

    value = _value(name, contexts.load()) if _find(name) else {}
    with announcing_context(run):
        contexts.remove(name)
    run.output.record(value, name, lambda: None)
    run.output.say(f"Removed context {name}.")


@context.command(
    "export",
    examples="""
        raftos context export > raftos.env     for --env-file, EnvironmentFile=
        env $(raftos context export) ./app.py
    """,
)
@click.argument("name", type=Text(), required=False, shell_complete=context_names)
@pass_invocation
def export(run: Invocation, name: str | None) -> None:
    """Print a context as environment variables.

    For containers, services and cron. The output includes the token, so keep it secret.
    """
    from raftos.client import contexts

    target = contexts.resolve(run.endpoints, name or run.context)
    variables = {"RAFTOS_ENDPOINTS": ",".join(target.endpoints), "RAFTOS_TOKEN": target.token}
    run.output.data(variables, lambda: "\n".join(f"{name}={value}" for name, value in variables.items()))


@context.command(
    "use",
    examples="""
        raftos context use dev
    """,
)
@click.argument("name", type=Text(), shell_complete=context_names)
@pass_invocation
def use(run: Invocation, name: str) -> None:
    """Set the current context to NAME.

    This applies to all terminals of this user; --context overrides it for one command.
    """
    from raftos.client import contexts

    contexts.put(name, _find(name))
    run.output.record(_value(name, contexts.load()), name, lambda: None)
    run.output.say(f"{name} is the current context.")
    report_overrides(run, name)


@context.command(
    "show",
    examples="""
        raftos context show
        raftos context show dev -o json
    """,
)
@click.argument("name", type=Text(), required=False, shell_complete=context_names)
@pass_invocation
def show(run: Invocation, name: str | None) -> None:
    """Show one context, by default the current one. Its token stays hidden: see `raftos token show`."""
    from raftos.client import contexts
    from raftos.errors import NotFound

    known = contexts.load()
    chosen = name or run.context or known.current
    if chosen is None:
        raise NotFound(
            "there is no current context; `raftos dev start` creates one, `raftos context add` adds an "
            "existing cluster"
        )
    _find(chosen)
    value = _value(chosen, known)
    run.output.record(
        value, chosen, lambda: "\n".join([f"{chosen}  cluster {value['cluster']}", *value["endpoints"]])
    )


def _find(name: str) -> Any:
    """Return the context with this name. Raises NotFound."""
    from raftos.client import contexts
    from raftos.errors import NotFound

    known = contexts.load().contexts
    if name not in known:
        raise NotFound(f"no context is named {name!r}; known: {', '.join(sorted(known)) or 'none'}")
    return known[name]


def _value(name: str, known: Any) -> dict[str, Any]:
    """Return the JSON form of a saved context, without its token."""
    found = known.contexts[name]
    return {
        "name": name,
        "cluster": found.cluster,
        "endpoints": list(found.endpoints),
        "current": name == known.current,
    }
