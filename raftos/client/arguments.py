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
    """Parse an argument's value as text. Raises InvalidInput, which names the argument."""
    try:
        return parse(str(value))
    except ValueError as error:
        raise InvalidInput(f"`{name}`: {error}") from None


def optional_seconds(name: str, value: Duration | None) -> float | None:
    return None if value is None else seconds(name, value)


def seconds(name: str, value: Duration) -> float:
    """Convert the duration argument `name` to seconds. A number is returned unchanged.

    Raises InvalidInput.
    """
    if isinstance(value, str):
        return float(_parsed(name, lambda text: parse_duration(text, allow_zero=True), value))
    if isinstance(value, timedelta):
        return value.total_seconds()
    if not hasattr(value, "__float__"):
        raise WrongType(f"`{name}` must be seconds or text like '5m', not {type(value).__name__}")
    return value


def milliseconds(name: str, value: Duration) -> int:
    """Convert a positive duration to milliseconds. The result is at least 1."""
    if not 0 < (duration_s := seconds(name, value)) < 1e12:
        raise InvalidInput(f"{name} is {duration_s:g}; it must be above 0 and below 1e12 seconds")
    return max(1, round(duration_s * 1000))


async def within(timeout_s: Duration | None, subject: str, wait: Awaitable[Value]) -> Value:
    """Await `wait`, and raise a TimeoutError that names `subject` if that takes more than `timeout_s`."""
    try:
        async with asyncio.timeout(optional_seconds("timeout_s", timeout_s)):
            return await wait
    except TimeoutError:
        raise TimeoutError(f"{subject} did not finish within {timeout_s} s; it was not cancelled") from None


def _size(name: str, value: object) -> object:
    """Convert text such as `1GiB` to bytes, and return any other value unchanged."""
    return _parsed(name, parse_size, value) if isinstance(value, str) else value


def _path(_name: str, value: object) -> object:
    """Convert a `pathlib` path to text with slashes, and return any other value unchanged."""
    return value.as_posix() if isinstance(value, PurePath) else value


def _text(value: object, *, numbers: bool = True) -> object:
    """Convert a path, a subclass of str or, with `numbers`, a number to a plain str."""
    if isinstance(value, str):
        return str.__str__(value)  # msgspec rejects a subclass, such as NumPy's.
    if numbers and not isinstance(value, bool) and isinstance(value, Real):
        return str(value)
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def _list(name: str, value: Any) -> object:
    """Convert a list argument, such as a generator or a single path, to a list of strings."""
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
    if not isinstance(value, list | tuple):
        value = list(islice(value, MAX_WORDS))
        if len(value) == MAX_WORDS:
            raise LimitReached(f"`{name}` has more than {MAX_WORDS - 1} elements; split it")
    if name == "inputs" or all(type(each) is str for each in value):
        return value
    return [_text(each, numbers=name in _NUMERIC) for each in value]


def _texts(_name: str, value: object) -> object:
    """Convert the values of a mapping to strings."""
    return {key: _text(each) for key, each in value.items()} if isinstance(value, Mapping) else value


def _needs(_name: str, value: object) -> object:
    """Parse the amounts in `needs` that are text, and report a CPU amount that was meant as cores."""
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
    """Choose the function that converts an argument, or None if it needs none.

    `annotation` is empty for an argument in `**options`.
    """
    if name.endswith(("_s", "_bytes")):
        return seconds if name.endswith("_s") else _size
    if annotation.startswith(("Sequence[str", "Sequence[Word")) if annotation else name in _LISTS:
        return _list
    if name == "cwd" or (name in {"path", "to", "remote"} and annotation in {"str", "str | None"}):
        return _path
    return {"env": _texts, "where": _texts, "needs": _needs}.get(name)


def _problem(name: str, annotation: str, value: object) -> str | None:
    """Return what is wrong with a converted argument's type, or None.

    The value is not shown, because it may be a secret.
    """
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
    """Converts the arguments of one method, as their names and annotations require."""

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
        """Yield the converted positional arguments, and convert the keyword arguments in place.

        If the block fails because an argument has the wrong type, raise WrongType, which names it.
        """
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
    """Wrap a function, coroutine or async generator so that its arguments are converted first."""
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
