"""Reports which cluster commands act on, and when that changes."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

from raftos_cli.common.base import Invocation

_OVERRIDES = ("RAFTOS_CONTEXT", "RAFTOS_ENDPOINTS", "RAFTOS_SEEDS", "RAFTOS_TOKEN", "RAFTOS_TOKEN_FILE")


def cluster_of(run: Invocation) -> str:
    """Name the command's cluster without contacting it. Copies share a name, so this includes an endpoint."""
    from raftos.client import contexts

    target = contexts.resolve(run.endpoints, run.context)
    name = f" {target.cluster!r}" if target.cluster else ""
    return f"the cluster{name} at {target.endpoints[0]}"


def overriding_variables(current: str | None) -> list[str]:
    """Return the environment variables that take precedence over the current context."""
    return [name for name in _OVERRIDES if os.environ.get(name, "").strip() not in {"", current}]


def report_overrides(run: Invocation, current: str | None) -> None:
    if names := overriding_variables(current):
        shown = [name if name == "RAFTOS_TOKEN" else f"{name}={_value_of(name)}" for name in names]
        run.output.say(f"In this shell, the current context is overridden by {', '.join(shown)}.")


def _value_of(variable: str) -> str:
    """Return an environment variable's value, with credentials redacted."""
    from raftos.common.redaction import redacted

    return redacted(os.environ[variable])


@contextmanager
def announcing_context(run: Invocation) -> Iterator[None]:
    """Report it if the block changes the current context, even if the block then fails."""
    from raftos.client import contexts

    before = contexts.load().current
    try:
        yield
    finally:
        after = contexts.load().current
        if after is None and before is not None:
            run.output.say("No context is current now; `raftos context use NAME` selects one.")
        elif after != before:
            back = f"; `raftos context use {before}` switches back" if before else ""
            run.output.say(f"The current context is now {after}{back}.")
            report_overrides(run, after)
