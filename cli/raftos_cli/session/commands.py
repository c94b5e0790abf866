"""`raftos session`: shells, notebooks and desktops with a reserved share of a node."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from raftos.errors import Conflict, InvalidInput, NotFound, RaftosError, Unavailable
from raftos_cli.common.base import Duration, Group, Invocation, Text, WholeNumber, pass_invocation
from raftos_cli.common.follow import local_time
from raftos_cli.common.names import from_cluster
from raftos_cli.common.output import Column, print_table
from raftos_cli.common.passthrough import Wrapping, words_of
from raftos_cli.common.sizes import readable_size
from raftos_cli.common.unconfirmed import warn_of_unconfirmed
from raftos_cli.task.options import task_arguments, task_options

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.state.domains.sessions import SessionDetail

NOTICE_S = 2.0
TITLES = ("ID", "STATE", "OWNER", "NODE", "APP", "CPU", "MEMORY", "GPU", "CLOSES")

session = Group(
    "session",
    help="Work in a shell, notebook or desktop on a node.",
    examples="""
        raftos session open --cpu 4 --memory 8GiB --for 4h
        raftos session attach 812
    """,
)


@from_cluster
def session_ids(client: Client, _typed: str) -> list[str]:
    return [each.id for each in client.sessions.list(stale=True)]


id_argument = click.argument("session_id", metavar="ID", type=Text(), shell_complete=session_ids)
browser_option = click.option("--no-browser", is_flag=True, help="Only print the URL of an app.")


@session.command("open", waits=True, examples="raftos session open --app jupyter --gpu 1 --idle 30m")
@task_options("session", access="The role of a token in RAFTOS_TOKEN.  [default: none]")
@click.option(
    "--for",
    "duration_s",
    type=Duration(),
    default="4h",
    metavar="DURATION",
    help="Close it after this long.  [default: 4h]",
)
@click.option(
    "--idle", type=Duration(), metavar="DURATION", help="Close it after this long without activity."
)
@click.option(
    "--app", type=click.Choice(["jupyter", "desktop"]), help="Start an app and open it in the browser."
)
@click.option("--unenforced", is_flag=True, help="Allow nodes without kernel limits or private uids.")
@click.option("-d", "--detach", is_flag=True, help="Print the id and return; the default without a terminal.")
@browser_option
@pass_invocation
def open_session(run: Invocation, /, **options: Any) -> None:
    """Open a session and attach to it. It has one core and 1 GiB by default."""
    with run.client() as client:
        unenforced = options["unenforced"]
        if not unenforced and (unenforced := _is_dev_without_limits(run, client)):
            run.output.warn("this development cluster cannot enforce the session's limits")
        opened = client.sessions.open(
            **task_arguments("session", options),
            app=options["app"] or "shell",
            duration_s=options["duration_s"],
            idle_s=options["idle"] or 0,
            unenforced=unenforced,
        )
        run.output.record(opened, opened.id, lambda: opened.id)
        if options["detach"] or not _has_terminal():
            return
        if options["app"]:
            _forward(run, client, opened.id, "app", 0, browser=not options["no_browser"])
        else:
            _attach(run, client, opened.id)


@session.command("attach", waits=True, examples="raftos session attach 812")
@id_argument
@pass_invocation
def attach(run: Invocation, session_id: str) -> None:
    """Connect this terminal to your session. Ctrl-B D detaches."""
    if not _has_terminal():
        raise InvalidInput("attach needs a terminal; in a script, use `raftos session exec`")
    with run.client() as client:
        _attach(run, client, session_id)


@session.command("forward", waits=True, examples="raftos session forward 812 web --local-port 8080")
@id_argument
@click.argument("port", metavar="[PORT_NAME]", type=Text(), default="app")
@click.option(
    "--local-port",
    type=WholeNumber(1, 65_535),
    metavar="N",
    help="Listen on this port.  [default: a free one]",
)
@browser_option
@pass_invocation
def forward(run: Invocation, session_id: str, port: str, local_port: int | None, no_browser: bool) -> None:
    """Forward a local port to your session's app, or to a named port."""
    with run.client() as client:
        _forward(run, client, session_id, port, local_port or 0, browser=not no_browser and _has_terminal())


@session.command("exec", cls=Wrapping, examples="raftos session exec 812 -- make -C project test")
@id_argument
@pass_invocation
@click.pass_context
def execute(ctx: click.Context, run: Invocation, /, session_id: str) -> int:
    """Run CMD in your session, in its home directory.

    Stdin, stdout, stderr and the exit code are forwarded. No terminal is allocated.
    """
    from raftos_cli.session.stdio import forward_stdio

    if not (words := words_of(ctx)):
        raise click.UsageError("Write the command after --, like: raftos session exec 812 -- ls", ctx)
    return forward_stdio(run, session_id, words)


@session.command("ssh", examples="ssh -o ProxyCommand='raftos session ssh --stdio %h' session@session-812")
@id_argument
@click.option("--stdio", is_flag=True, required=True, help="Speak the SSH protocol on stdin and stdout.")
@pass_invocation
def ssh(run: Invocation, session_id: str, stdio: bool) -> int:
    """Connect ssh to your session, as a ProxyCommand.

    ID may be written as the host name session-ID. The user name is `session`.
    """
    from raftos_cli.session.stdio import forward_stdio

    if not stdio or sys.stdin is None or sys.stdin.isatty():
        raise InvalidInput("this command needs --stdio, and ssh must start it; see its --help")
    return forward_stdio(run, session_id.removeprefix("session-"), None)


@session.command(
    "cp",
    examples="""
        raftos session cp project 812:
        raftos session cp 812:project/model.pt .
    """,
)
@click.argument("source", type=click.Path(readable=False))
@click.argument("target", type=click.Path(readable=False))
@pass_invocation
def cp(run: Invocation, source: str, target: str) -> None:
    """Copy a file or tree to or from your session.

    One side is ID:PATH, where PATH is absolute or relative to the session's home.
    """
    remote_source, remote_target = (re.fullmatch("(?s)([0-9]+):(.*)", each) for each in (source, target))
    with run.client() as client:
        if remote_source and target and not remote_target:
            client.sessions.download(remote_source[1], remote_source[2], target)
        elif remote_target and not remote_source:
            client.sessions.upload(remote_target[1], source, remote_target[2])
        else:
            raise InvalidInput("one side must be ID:PATH and the other a local path, like: data.csv 812:")


@session.command("ls", examples="raftos session ls --all")
@click.option("-a", "--all", "closed", is_flag=True, help="Include recently closed sessions.")
@pass_invocation
def ls(run: Invocation, closed: bool) -> None:
    """List sessions."""
    with run.client() as client:
        items = client.sessions.list(closed=closed)
    run.output.data({"items": items}, lambda: print_table(list(map(Column, TITLES)), list(map(_row, items))))


@session.command("show", examples="raftos session show 812")
@id_argument
@pass_invocation
def show(run: Invocation, session_id: str) -> None:
    """Show a session, and why it waits or was closed."""
    with run.client() as client:
        found = client.sessions.show(session_id)
    facts = dict(zip(map(str.lower, TITLES), _row(found), strict=True))
    facts["ports"] = ", ".join(f"{name}={port}" for name, port in found.ports.items())
    facts["limits"] = "not guaranteed" if found.unenforced else "enforced"
    facts["reason"] = found.reason or ("its owner's budget is exhausted" if found.over_budget else "")
    run.output.record(
        found, found.id, lambda: "\n".join(f"{name:<8}{value}" for name, value in facts.items() if value)
    )


@session.command("extend", examples="raftos session extend 812 --for 2h")
@id_argument
@click.option(
    "--for",
    "duration_s",
    type=Duration(),
    default="1h",
    metavar="DURATION",
    help="The time to add.  [default: 1h]",
)
@pass_invocation
def extend(run: Invocation, session_id: str, duration_s: float) -> None:
    """Give your session more time."""
    with run.client() as client:
        found = client.sessions.extend(session_id, duration_s)
    run.output.record(found, found.id, lambda: f"{found.id}: closes {_closes(found) or 'later'}")


@session.command("close", examples="raftos session close 812")
@id_argument
@pass_invocation
def close(run: Invocation, session_id: str) -> None:
    """Close a session and kill all its processes."""
    with run.client() as client:
        found = client.sessions.close(session_id)
        if found.state != "closed":
            warn_of_unconfirmed(run, client, "task", lambda item: item.task == found.id, stopped=[found.id])
    run.output.record(found, found.id, lambda: f"{found.id}: {found.state}")


def _closes(found: SessionDetail) -> str | None:
    """Format the time at which a session closes, if it has one."""
    return local_time(found.closes_ms) if found.closes_ms else None


def _row(found: SessionDetail) -> Sequence[Any]:
    """Return a session's row in the table."""
    share = f"{found.needs['cpu'] / 1000:g}", readable_size(found.needs["memory"]), found.needs.get("gpu")
    return found.id, found.state, found.owner, found.node, found.app, *share, _closes(found)


def _has_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty() and sys.stdout.isatty()


def _is_dev_without_limits(run: Invocation, client: Client) -> bool:
    """Return whether this is a local dev cluster in which no node can enforce all limits."""
    from raftos.state.domains.agents import ALL_LIMITS, ENFORCES
    from raftos_cli.dev.location import place_of

    try:
        local = {member.endpoint for member in place_of(run).current().members}
    except RaftosError:
        return False
    nodes = client.machines.list()
    return any(node.endpoint in local for node in nodes) and all(
        node.labels.get(ENFORCES) != ALL_LIMITS for node in nodes
    )


def _wait(run: Invocation, client: Client, session_id: str) -> SessionDetail:
    """Wait until a session runs, and say what it waits for if that takes a while."""
    with run.limited_wait(f"session {session_id}", f"session show {session_id}"):
        with suppress(TimeoutError):
            return client.sessions.wait_running(session_id, timeout_s=NOTICE_S)
        reason = client.sessions.show(session_id).reason or "free capacity"
        run.output.warn(f"session {session_id} waits for {reason}; Ctrl-C leaves it queued")
        return client.sessions.wait_running(session_id)


def _attach(run: Invocation, client: Client, session_id: str) -> None:
    """Wait for a session, and connect this terminal to it until the user detaches or it closes."""
    import asyncio

    if sys.platform == "win32":
        raise InvalidInput(f"attaching to session {session_id} needs a Unix terminal; use WSL")
    from raftos_cli.session import terminal

    _wait(run, client, session_id)
    try:
        asyncio.run(terminal.attach(run, session_id))
    except (Conflict, NotFound):
        # The stream can break just before the cluster learns why.
        deadline = time.monotonic() + NOTICE_S
        while client.sessions.show(session_id).state != "closed" and time.monotonic() < deadline:
            time.sleep(0.1)
        if client.tasks.show(session_id).state != "succeeded":
            client.sessions.wait_running(session_id)
            raise


def _forward(
    run: Invocation, client: Client, session_id: str, port: str, local_port: int, *, browser: bool
) -> None:
    """Forward a local port to a session's port until Ctrl-C, and print or open its URL."""
    import webbrowser

    is_app = _wait(run, client, session_id).app != "shell" and port == "app"
    with client.sessions.forward(session_id, port, local_port=local_port) as listener:
        run.output.line({"port": listener.port, "url": listener.url}, lambda: listener.url)
        run.output.remark("Ctrl-C stops forwarding; the session continues.")
        if browser and is_app:
            webbrowser.open(listener.url)
        while True:
            time.sleep(NOTICE_S)
            with suppress(Unavailable):
                client.sessions.wait_running(session_id)
