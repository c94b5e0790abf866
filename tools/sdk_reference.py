"""Generates the reference part of `sdk.md` from the signatures and docstrings of `raftos.client`.

A namespace is a class whose docstring starts with `client.NAME`. The types that its methods return are
described after the namespaces. `Client` has the same methods without `await`, so each is documented once.
"""

from __future__ import annotations

import importlib
import inspect
import pkgutil
import re
import types
import typing
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import msgspec

import raftos.client
from raftos import Compare, TxnDelete, TxnPut
from raftos.client import AsyncClient
from raftos.client.options.spec import TaskOptions
from raftos.testing import Cluster

MAX_SIGNATURE_WIDTH = 110
"""A longer signature is printed with one parameter to a line."""

Kinds = dict[type, None]
"""An ordered set of types, in order of first appearance."""


def reference() -> str:
    """Render all methods, followed by the objects and response structs that they return."""
    met: Kinds = {}
    made = _constructor_block("client = AsyncClient", AsyncClient)
    parts = ["### `AsyncClient`\n", made, *_class_part("client", AsyncClient, AsyncClient.__doc__ or "", met)]
    for name, kind, module in _namespaces():
        summary = (module.__doc__ or "").partition("\n\n")[0]
        parts += _class_part(f"client.{name}", kind, summary, met)
    for kind in list(met):
        if not issubclass(kind, msgspec.Struct):
            parts += _class_part(kind.__name__, kind, kind.__doc__ or "", met)
    structs = sorted(
        (kind for kind in met if issubclass(kind, msgspec.Struct)), key=lambda kind: kind.__name__
    )
    parts += ["### `TaskOptions`\n", f"{inspect.getdoc(TaskOptions)}\n"]
    parts += _argument_types()
    parts += ["### Return types\n", *map(_struct_part, structs)]
    parts += _class_part("Cluster", Cluster, _cluster_introduction(), {})
    return "\n".join(parts)


def documented_methods() -> Iterator[tuple[str, Any]]:
    """Yield every constructor and method of the reference, with a title such as `client.kv.put`."""
    yield "AsyncClient", AsyncClient.__init__
    yield "Cluster", Cluster.__init__
    namespaces = {f"client.{name}": kind for name, kind, _ in _namespaces()}
    met: Kinds = {}
    for title, kind in {"client": AsyncClient, **namespaces}.items():
        for called, method in _methods(title, kind):
            _collect_types(_hints(method).get("return"), met)
            yield called, method
    for kind in (*met, Cluster):
        yield from _methods(kind.__name__, kind)


def _argument_types() -> Iterator[str]:
    yield "### Argument types\n"
    yield "Import the parts of a transaction with `from raftos import Compare, TxnDelete, TxnPut`.\n"
    yield from map(_struct_part, (Compare, TxnPut, TxnDelete))
    yield "Options are keyword arguments, and all are optional.\n"
    for kind in _option_types():
        hints = _hints(kind)
        names = ", ".join(f"`{name}`: `{_shown(hint)}`" for name, hint in hints.items())
        yield f"**`{kind.__name__}`** ({names}). {_line(kind.__doc__)}\n"


def _option_types() -> Kinds:
    """Return the typed dictionaries that the namespaces' methods take as `**options`."""
    kinds: Kinds = {}
    for _, namespace, _ in _namespaces():
        for method in filter(inspect.isfunction, vars(namespace).values()):
            for hint in _hints(method).values():
                if typing.get_origin(hint) is typing.Unpack:
                    kinds[typing.get_args(hint)[0]] = None
    return kinds


def _cluster_introduction() -> str:
    return (
        f"{_constructor_block('raftos.testing.Cluster', Cluster)}\n"
        "A private cluster for [tests](howto/resilience.md), which runs inside its `with` block. "
        f"The fixture `raftos_cluster` yields one.\nIt has {inspect.getdoc(Cluster)}"
    )


def _namespaces() -> Iterator[tuple[str, type, ModuleType]]:
    """Yield the name (such as `kv`), class and module of each client namespace."""
    for found in pkgutil.iter_modules(raftos.client.__path__):
        module = importlib.import_module(f"raftos.client.{found.name}")
        for kind in vars(module).values():
            named = re.match(r"`client\.(\w+)`", getattr(kind, "__doc__", None) or "")
            is_own = inspect.isclass(kind) and kind.__module__ == module.__name__
            if named and is_own and kind.__name__.startswith("Async"):
                yield named[1], kind, module


def _class_part(title: str, kind: type, text: str, met: Kinds) -> Iterator[str]:
    yield f"### `{title}`\n"
    yield inspect.cleandoc(text) + "\n"
    properties = [
        _property_line(name, member)
        for each in reversed(kind.__mro__)
        for name, member in vars(each).items()
        if _is_public(name, member)
    ]
    if properties:
        yield "\n".join(properties) + "\n"
    for called, method in _methods(title, kind):
        yield from _method_part(called, method, met)


def _methods(title: str, kind: type) -> Iterator[tuple[str, Any]]:
    """Yield the public methods of a class, each with the expression that calls it."""
    for name, member in vars(kind).items():
        is_method = inspect.isfunction(member) and not name.startswith("_")
        if is_method or (name == "__call__" and title.startswith("client.")):
            called = title if name == "__call__" else f"{title}.{name}"
            yield called, member


def _is_public(name: str, member: object) -> bool:
    return isinstance(member, property) and not name.startswith("_")


def _property_line(name: str, member: property) -> str:
    return f"- `{name}`: `{_shown(_hints(member.fget)['return'])}`. {_line(member.__doc__)}".rstrip()


def _method_part(called: str, method: Any, met: Kinds) -> Iterator[str]:
    _collect_types(_hints(method).get("return"), met)
    waits = "await " if inspect.iscoroutinefunction(method) else ""
    yield f"#### `{called}{'()' if method.__name__ == '__call__' else ''}`\n"
    yield _signature_block(f"{waits}{called}", inspect.signature(method))
    if method.__doc__:
        yield (
            inspect.cleandoc(method.__doc__).replace("`TaskOptions`", "[`TaskOptions`](#taskoptions)") + "\n"
        )


def _constructor_block(called: str, kind: Any) -> str:
    signature = inspect.signature(kind.__init__)
    return _signature_block(called, signature.replace(return_annotation=signature.empty))


def _signature_block(called: str, signature: inspect.Signature) -> str:
    """Render a call as a code block, with one parameter to a line if it is long."""
    parameters = _parameter_texts(signature)
    returns = "" if signature.return_annotation is signature.empty else f" -> {signature.return_annotation}"
    text = f"{called}({', '.join(parameters)}){returns}"
    if len(text) > MAX_SIGNATURE_WIDTH:
        lines = "".join(f"    {parameter},\n" for parameter in parameters)
        text = f"{called}(\n{lines}){returns}"
    return f"```py\n{text}\n```\n"


def _parameter_texts(signature: inspect.Signature) -> list[str]:
    """Return the parameters after `self` as they are written, with a `*` before the keyword-only ones."""
    texts: list[str] = []
    for name, parameter in signature.parameters.items():
        if parameter.kind is parameter.KEYWORD_ONLY and not any(text.startswith("*") for text in texts):
            texts.append("*")
        if name != "self":
            texts.append(re.sub(r": '([^']*)'", r": \1", str(parameter), count=1))
    return texts


def _hints(method: Any) -> dict[str, Any]:
    """Return the resolved type hints, or the raw annotations if a name is imported only for type checking."""
    try:
        return typing.get_type_hints(method)
    except NameError:
        return dict(inspect.get_annotations(method))


def _collect_types(hint: Any, met: Kinds) -> None:
    """Add the raftos types that an annotation refers to, recursively, to `met`."""
    for part in (typing.get_origin(hint) or hint, *typing.get_args(hint)):
        is_ours = inspect.isclass(part) and part.__module__.startswith("raftos.")
        if is_ours and part is not AsyncClient and part not in met:
            met[part] = None
            if issubclass(part, msgspec.Struct):
                for inner in typing.get_type_hints(part).values():
                    _collect_types(inner, met)
        elif part is not hint and typing.get_args(part):
            _collect_types(part, met)


def _struct_part(kind: type) -> str:
    fields = _hints(kind)
    names = ", ".join(
        f"`{name}`: `{_shown(fields[name])}`"
        for name in kind.__struct_fields__  # type: ignore[attr-defined]
    )
    return f"**`{kind.__name__}`** ({names}). {_line(kind.__doc__)}\n"


def _shown(hint: Any) -> str:
    if typing.get_origin(hint) in {
        typing.Union,
        types.UnionType,
    }:  # Python versions print unions differently.
        return " | ".join(
            "None" if each is types.NoneType else _shown(each) for each in typing.get_args(hint)
        )
    if typing.get_args(hint):
        return re.sub(r"(?:\w+\.)+(\w+)", r"\1", str(hint))
    return getattr(hint, "__name__", str(hint))


def _line(text: str | None) -> str:
    return " ".join((text or "").split())
