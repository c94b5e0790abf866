"""The objects through which a program calls an instance. They have only the user's commands and queries."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

from raftos.client.arguments import WrongType
from raftos.client.blocking import Background
from raftos.client.replicated.base import running
from raftos.client.replicated.instance import OpenInstance
from raftos.client.replicated.schema import Schema
from raftos.errors import InvalidInput


class Binding(NamedTuple):
    instance: OpenInstance
    background: Background | None = None
    """The event loop of a blocking client."""
    is_stale: bool = False


class _Handle:
    __slots__ = ("__raftos__",)

    def __init__(self, binding: Binding) -> None:
        self.__raftos__ = binding

    def __repr__(self) -> str:
        return f"<replicated {type(self).__name__} {self.__raftos__.instance.name!r}>"

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"{type(self).__name__} has no command or query {name!r}; only queries read fields"
        )

    def __reduce__(self) -> str:
        raise TypeError("a handle cannot be copied; pass the client, and open the instance with it")


def handle_for(binding: Binding) -> Any:
    make_method = _blocking_method if binding.background else _async_method
    return _handle_class(binding.instance.schema, make_method)(binding)


def binding_of(handle: object) -> Binding:
    if not isinstance(handle, _Handle):
        raise WrongType(f"expected the result of `client.replicated.open`, not a {type(handle).__name__}")
    if running.is_query or running.time_ms is not None:
        raise InvalidInput("a replicated method or a condition cannot use a handle; use its own argument")
    return handle.__raftos__


@functools.cache
def _handle_class(schema: Schema, make_method: Callable[[str], Callable[..., Any]]) -> type:
    methods = {
        name: functools.wraps(getattr(version.cls, name))(make_method(name))
        for version in schema.versions().values()
        for name in (*version.commands, *version.queries)
    }
    return type(schema.cls.__name__, (_Handle,), {**methods, "__slots__": ()})


def _async_method(name: str) -> Callable[..., Any]:
    async def call(handle: _Handle, /, *args: Any, **kwargs: Any) -> Any:
        instance, _, is_stale = handle.__raftos__
        return (await instance.call(name, args, kwargs, stale=is_stale)).unwrap()

    return call


def _blocking_method(name: str) -> Callable[..., Any]:
    def call(handle: _Handle, /, *args: Any, **kwargs: Any) -> Any:
        instance, background, is_stale = binding_of(handle)
        assert background is not None
        return background.run(instance.call(name, args, kwargs, stale=is_stale)).unwrap()

    return call
