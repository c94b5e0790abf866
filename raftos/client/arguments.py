"""Converts the SDK's arguments from the forms that people write, and names one of the wrong type.

A value that has no conversion is passed on unchanged, because a release may have accepted it. Its type is
reported only if the method then fails.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager
from datetime import timedelta
from functools import lru_cache, wraps
from itertools import chain, islice
from numbers import Real
from pathlib import PurePath
from types import GeneratorType
from typing import Any, TypeVar, cast

from raftos.client.options.values import parse_cores, parse_duration, parse_memory, parse_size, whole_number
from raftos.errors import InvalidInput, LimitReached, RaftosError

Duration = float | str | timedelta
"""Seconds, or text like `90s` or `1h30m`."""
Word = str | float | os.PathLike[str]
Needs = Mapping[str, int | str]
Convert = Callable[[str, Any], Any]
Value = TypeVar("Value")
Decorated = TypeVar("Decorated")

MAX_WORDS = 1 << 20
_RESOURCES = {"cpu": parse_cores, "memory": parse_memory, "gpu": whole_number(0)}
_SPLIT = {"argv", "args", "items"}
"""The lists for which a string has always meant its characters."""
_NUMERIC = {*_SPLIT, "after", "tasks"}
_LISTS = {
    *_NUMERIC,
    "exclude",
    "exclude_nodes",
    "extras",
    "groups",
    "inputs",
    "ports",
    "routes",
    "secrets",
    "secret_files",
    "volumes",
}
_TYPES: Mapping[str, Any] = {"str": str, "int": int, "float": Real, "Mapping": Mapping, "Needs": Mapping}

log = logging.getLogger(__name__)


class WrongType(InvalidInput, TypeError):
    """An argument has the wrong type."""


@lru_cache(64)
def warn_once(message: str) -> None:
    log.warning(message)


def _parsed(name: str, parse: Callable[[str], Any], value: object) -> Any:
    try:
        return parse(str(value))
    except ValueError as error:
        raise InvalidInput(f"`{name}`: {error}") from None


def optional_seconds(name: str, value: Duration | None) -> float | None:
    return None if value is None else seconds(name, value)


def seconds(name: str, value: Duration) -> float:
    if isinstance(value, str):
        return float(_parsed(name, lambda text: parse_duration(text, allow_zero=True), value))
    if isinstance(value, timedelta):
        return value.total_seconds()
    if not hasattr(value, "__float__"):
        raise WrongType(f"`{name}` must be seconds or text like '5m', not {type(value).__name__}")
    return value


def milliseconds(name: str, value: Duration) -> int:
    """Convert a positive duration. The result is at least 1."""
    if not 0 < (duration_s := seconds(name, value)) < 1e12:
        raise InvalidInput(f"{name} is {duration_s:g}; it must be above 0 and below 1e12 seconds")
    return max(1, round(duration_s * 1000))


async def within(timeout_s: Duration | None, subject: str, wait: Awaitable[Value]) -> Value:
    try:
        async with asyncio.timeout(optional_seconds("timeout_s", timeout_s)):
            return await wait
    except TimeoutError:
        raise TimeoutError(f"{subject} did not finish within {timeout_s} s; it was not cancelled") from None


def _size(name: str, value: object) -> object:
    return _parsed(name, parse_size, value) if isinstance(value, str) else value


def _path(_name: str, value: object) -> object:
    return value.as_posix() if isinstance(value, PurePath) else value


def _text(value: object, *, numbers: bool = True) -> object:
    if isinstance(value, str):
        return str.__str__(value)  # msgspec rejects a subclass, such as NumPy's.
    if numbers and not isinstance(value, bool) and isinstance(value, Real):
        return str(value)
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def _list(name: str, value: Any) -> object:
    if isinstance(value, str) and (name in _SPLIT or not value):
        if len(value) > 1:
            warn_once(f"`{name}` is one string, so each of its characters is an element; pass a list")
        return value
    if isinstance(value, str | os.PathLike):
        value = [value]
    if getattr(value, "ndim", 1) != 1:
        raise WrongType(f"`{name}` must have one dimension; select a column")
    if isinstance(value, Mapping | bytes) or not isinstance(value, Iterable):
        return value
    if not isinstance(value, list | tuple) and len(value := list(islice(value, MAX_WORDS))) == MAX_WORDS:
        raise LimitReached(f"`{name}` has more than {MAX_WORDS - 1} elements; split it")
    if name == "inputs" or all(type(each) is str for each in value):
        return value
    return [_text(each, numbers=name in _NUMERIC) for each in value]


def _texts(_name: str, value: object) -> object:
    return {key: _text(each) for key, each in value.items()} if isinstance(value, Mapping) else value


def _needs(_name: str, value: object) -> object:
    if not isinstance(value, Mapping):
        return value
    needs = dict(value)
    for key, amount in value.items():
        if isinstance(amount, str):
            needs[key] = _parsed(f"needs[{key!r}]", _RESOURCES.get(key, whole_number(0)), amount)
        elif key == "cpu" and isinstance(amount, float):
            raise WrongType(
                "`needs['cpu']` must be an int, in thousandths of a core; the argument `cpu` takes cores"
            )
        elif key == "cpu" and amount in range(50) and amount % 10:
            warn_once(f"needs={{'cpu': {amount}}} means {amount / 1000} cores; for cores, pass cpu={amount}")
    return needs


def _conversion(name: str, annotation: str) -> Convert | None:
    """`annotation` is empty for an argument in `**options`."""
    if name.endswith(("_s", "_bytes")):
        return seconds if name.endswith("_s") else _size
    if annotation.startswith(("Sequence[str", "Sequence[Word")) if annotation else name in _LISTS:
        return _list
    if name == "cwd" or (name in {"path", "to", "remote"} and annotation in {"str", "str | None"}):
        return _path
    return {"env": _texts, "where": _texts, "needs": _needs}.get(name)


def _problem(name: str, annotation: str, value: object) -> str | None:
    """What is wrong with a converted argument's type. The value is not shown: it may be a secret."""
    convert = _conversion(name, annotation)
    kind = annotation.removesuffix(" | None").partition("[")[0]
    if value is None and (not annotation or "None" in annotation):
        return None
    if isinstance(value, float) and convert is seconds and not math.isfinite(value):
        return "must be finite"
    if convert is _list and (isinstance(value, bytes) or not isinstance(value, Sequence)):
        return f"must be a list, not {type(value).__name__}"
    if convert in {_list, _texts, _needs} and isinstance(value, Iterable):
        for each in (
            (*value.values(), *(value if convert is _texts else ())) if isinstance(value, Mapping) else value
        ):
            if not isinstance(each, int if convert is _needs else str | os.PathLike):
                return f"cannot contain {type(each).__name__}"
    return (
        None if isinstance(value, _TYPES.get(kind, object)) else f"must be {kind}, not {type(value).__name__}"
    )


class _Parameters:
    def __init__(self, method: Callable[..., Any]) -> None:
        code = method.__code__
        self._annotations = method.__annotations__
        self._positional = code.co_varnames[: code.co_argcount]
        self._has_needs = bool({"needs", "options"} & self._annotations.keys())
        self._conversions = {name: _conversion(name, each) for name, each in self._annotations.items()}
        self.need_conversion = self._has_needs or any(self._conversions.values())

    def _converted(self, name: str, value: object) -> object:
        convert = self._conversions[name] if name in self._conversions else _conversion(name, "")
        return value if convert is None or value is None else convert(name, value)

    @contextmanager
    def converted(self, args: Sequence[Any], kwargs: dict[str, Any]) -> Iterator[Sequence[Any]]:
        """Yield the positional arguments, and convert the others in place."""
        args = [*map(self._converted, self._positional, args), *args[len(self._positional) :]]
        kwargs.update((name, self._converted(name, value)) for name, value in kwargs.items())
        for name in _RESOURCES.keys() & kwargs.keys() if self._has_needs else ():
            if (amount := kwargs.pop(name)) is not None:
                kwargs["needs"] = {
                    **(kwargs.get("needs") or {}),
                    name: _parsed(name, _RESOURCES[name], amount),
                }
        try:
            yield args
        except (TypeError, AttributeError, ValueError, OverflowError) as error:
            if isinstance(error, WrongType) or not isinstance(error, RaftosError):
                for name, value in (*zip(self._positional, args, strict=False), *kwargs.items()):
                    if problem := _problem(name, self._annotations.get(name, ""), value):
                        raise WrongType(f"`{name}` {problem}") from error
            raise


def _wrapped(method: Callable[..., Any]) -> Callable[..., Any]:
    if not (parameters := _Parameters(inspect.unwrap(method))).need_conversion:
        return method

    def call(*args: Any, **kwargs: Any) -> Any:
        with parameters.converted(args, kwargs) as converted:
            return method(*converted, **kwargs)

    async def wait(*args: Any, **kwargs: Any) -> Any:
        with parameters.converted(args, kwargs) as converted:
            return await method(*converted, **kwargs)

    async def iterate(*args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        with parameters.converted(args, kwargs) as converted:
            async with aclosing(method(*converted, **kwargs)) as items:
                async for item in items:
                    yield item

    is_generator = inspect.isasyncgenfunction(method)
    is_coroutine = inspect.iscoroutinefunction(method)
    return wraps(method)(iterate if is_generator else wait if is_coroutine else call)


def eager(method: Callable[..., Value]) -> Callable[..., Value]:
    """Run a normalized method's generator arguments on the calling thread, where they may use the client."""

    def run(value: object) -> object:
        if isinstance(value, GeneratorType | map | filter):
            return chain(list(islice(value, MAX_WORDS)), value)
        return value

    def call(*args: object, **kwargs: object) -> Value:
        return method(*map(run, args), **{name: run(value) for name, value in kwargs.items()})

    return call if hasattr(method, "__wrapped__") else method


def normalized(decorated: Decorated) -> Decorated:
    """Convert the arguments of a method, or of a class's public methods. `cpu` and the like go to `needs`."""
    if inspect.isfunction(decorated):
        return cast("Decorated", _wrapped(decorated))
    for name, member in list(vars(decorated).items()):
        if inspect.isfunction(member) and (name == "__call__" or not name.startswith("_")):
            setattr(decorated, name, _wrapped(member))
    return decorated
