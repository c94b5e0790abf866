"""Every public argument that ends in `_s` takes a number, text or a timedelta."""

import asyncio
import inspect
import itertools
import math
import threading
import typing
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

import pytest

from raftos import AsyncClient, Client, WorkQueueV2
from raftos.client.sessions.streams import AsyncSessionStream
from raftos.errors import InvalidInput, NotFound, RaftosError
from raftos.testing import Cluster
from tools.sdk_reference import documented_methods

SPELLINGS = (60, "1m", timedelta(minutes=1))
STOPPED = threading.Event()
STOPPED.set()
ARGUMENTS = {
    "amount": 1,
    "argv": ["true"],
    "condition": lambda _: True,
    "cron": "@daily",
    "duration_s": 60,
    "function": lambda _: b"",
    "handler": print,
    "module": "this",
    "overlap_s": 0,
    "path": "/",
    "role": "viewer",
    "session": "999",
    "stop": STOPPED,
    "task": "999",
    "token": 1,
    "transfer": SimpleNamespace(steps=(), error=""),
    "ttl_s": 60,
}
"""Values for the other arguments. A required one that is not listed gets a new name."""
ALWAYS_GIVEN = {"argv", "condition", "cron", "module", "stop"}
NAMES = (f"name-{number}" for number in itertools.count())


def parameters_of(method):
    """Return whether each parameter is required, with the keys of `**options` in its place."""
    found = {}
    for name, parameter in inspect.signature(method).parameters.items():
        if parameter.kind is parameter.VAR_KEYWORD:
            hint = typing.get_type_hints(method)[name]
            for options in typing.get_args(hint):
                found.update(dict.fromkeys(options.__annotations__, False))
        elif name != "self" and parameter.kind is not parameter.VAR_POSITIONAL:
            found[name] = parameter.default is parameter.empty
    return found


METHODS = dict(documented_methods())
DURATIONS = [
    (title, name)
    for title, method in METHODS.items()
    for name in parameters_of(method)
    if name.endswith("_s")
]


def call(client, run, title, name, value):
    """Call a documented method with one duration. `run` turns what a method returns into its result."""
    if title in {"AsyncClient", "Cluster"}:
        return (Cluster if title == "Cluster" else type(client))(**{name: value})
    if title == "AsyncSessionStream.read":
        core = getattr(client, "_verbs", client)._core
        read = AsyncSessionStream(core, "999").read(**{name: value})
        return client._background.run(read) if isinstance(client, Client) else run(read)
    method = client
    for attribute in title.split(".")[1:]:
        method = getattr(method, attribute)
    if title == "client.services.call":
        method = partial(method, "web")
    if title == "client.jobs.run":  # No node would run it, so it must fail before it waits.
        method = partial(method, after=["999"])
    arguments = {}
    for other, is_required in parameters_of(METHODS[title]).items():
        if other in {"handle", "queue"}:
            arguments[other] = run(client.replicated.open("queue", WorkQueueV2))
        elif is_required or other in ALWAYS_GIVEN:
            arguments[other] = ARGUMENTS.get(other, next(NAMES))
    if "argv" in arguments:
        arguments.pop("module", None)
    return run(method(**arguments | {name: value}))


def outcome(attempt, value):
    """Return the type of the result, or of the error with which the cluster rejected the call."""
    try:
        return type(attempt(value)).__name__
    except RaftosError as error:
        return type(error).__name__


@pytest.fixture(params=["blocking", "async"])
def attempt(request, file_cluster):
    if request.param == "blocking":
        with Client() as client:
            yield partial(call, client, lambda result: result)
        return
    with asyncio.Runner() as runner:
        client = AsyncClient()
        yield partial(
            call, client, lambda result: runner.run(result) if inspect.iscoroutine(result) else result
        )
        runner.run(client.close())


def test_introspection_finds_arguments_and_options():
    assert ("client.members.remove", "timeout_s") in DURATIONS
    assert ("client.services.run", "drain_s") in DURATIONS
    assert ("AsyncClient", "attempt_timeout_s") in DURATIONS


def test_every_duration_takes_every_spelling(attempt):
    for title, name in DURATIONS:
        outcomes = [outcome(partial(attempt, title, name), value) for value in SPELLINGS]
        assert len(set(outcomes)) == 1, (title, name, outcomes)
        # This shows that the text is parsed, even if the call above failed for another reason.
        with pytest.raises(InvalidInput, match=f"`{name}`: 'soon' is not a duration"):
            attempt(title, name, "soon")


@pytest.mark.parametrize(
    ("timeout_s", "error"), [(None, NotFound), (math.inf, NotFound), (0, TimeoutError), (-1, TimeoutError)]
)
def test_removal_takes_any_number_as_its_timeout(cluster, timeout_s, error):
    with Client() as client, pytest.raises(error):
        client.members.remove("n4", timeout_s=timeout_s)
