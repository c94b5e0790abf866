"""What the author of a replicated class imports: its base class, the decorators and the record's time."""

from __future__ import annotations

import copy
import functools
import inspect
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar, cast, get_origin, get_type_hints

from raftos.client.replicated import sources
from raftos.errors import InvalidInput

Function = TypeVar("Function", bound=Callable[..., Any])

KIND = "__raftos_kind__"
"""The attribute with which a decorator marks its function."""


class _Running(threading.local):
    """What a replica is running in this thread."""

    time_ms: int | None = None
    is_query = False


running = _Running()
_fields: dict[type, dict[str, Any]] = {}


class Replicated:
    """The base of a class whose instances are replicated. Its state is its annotated fields.

    Open an instance with `client.replicated.open`. A later version is declared as
    `class Seats(Replicated, version=2, previous=SeatsV1)`.
    """

    __raftos_version__: ClassVar[int] = 1
    __raftos_previous__: ClassVar[type[Replicated] | None] = None

    def __init_subclass__(cls, *, version: int = 1, previous: type[Replicated] | None = None) -> None:
        super().__init_subclass__()
        cls.__raftos_version__ = version
        cls.__raftos_previous__ = previous
        sources.capture(cls)

    def __init__(self) -> None:
        """Create a local object with the fields' defaults, as for a unit test."""
        for name in fields_of(type(self)):
            setattr(self, name, copy.deepcopy(getattr(type(self), name)))

    if not TYPE_CHECKING:  # Type checkers would accept every name.

        def __setattr__(self, name: str, value: object) -> None:
            if running.is_query:
                raise AttributeError(f"a query cannot assign {name!r}; make the method a command")
            if name not in fields_of(type(self)):
                raise AttributeError(f"{type(self).__name__} has no field {name!r}; declare it with a type")
            vars(self)[name] = value

    def __raftos_check_result__(self, call: Any, result: Any) -> None:
        """Raise the error that a command's caller gets instead of its result. Only that replica calls it."""

    def __delattr__(self, name: str) -> None:
        raise AttributeError(f"the field {name!r} cannot be deleted")


def fields_of(cls: type) -> dict[str, Any]:
    """Return the types of a class's fields, by name. Raises NameError for an unknown type."""
    if cls not in _fields:
        hints = get_type_hints(cls, include_extras=True)
        _fields[cls] = {
            name: hint for name, hint in hints.items() if ClassVar not in (hint, get_origin(hint))
        }
    return _fields[cls]


def command(method: Function) -> Function:
    """Mark a method that changes the state. Every replica runs it, so it must be deterministic."""

    @functools.wraps(_marked(method, "command"))
    def guarded(*args: Any, **kwargs: Any) -> Any:
        if running.is_query:
            raise InvalidInput(f"a query cannot call the command {method.__name__}")
        return method(*args, **kwargs)

    return cast("Function", guarded)


def query(method: Function) -> Function:
    """Mark a method that only reads the state. It runs in the caller's replica."""
    return _marked(method, "query")


def migration(method: Function) -> Function:
    """Mark the method that fills a new version's fields. It receives the object of the previous version."""
    return _marked(method, "migration")


def record_time_ms() -> int:
    """In a command or a migration, return the cluster time of its record. Raises InvalidInput elsewhere."""
    if running.time_ms is None:
        raise InvalidInput("only a command of an open instance has a record's time; a query has none")
    return running.time_ms


def _marked(method: Function, kind: str) -> Function:
    deferred = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    if not inspect.isfunction(method) or any(test(method) for test in deferred):
        raise InvalidInput(f"a {kind} must be a plain method, without async or yield; {method!r} is not")
    vars(method)[KIND] = kind
    return method
