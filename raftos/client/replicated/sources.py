"""Captures the source of a class when it is defined, and finds the syntax trees of its members.

A deploy may replace the files of a running program, so they are not read again later.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, NamedTuple

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
MAX_WRAPPERS = 100


class MissingSource(Exception):
    """The source of a class or a method is not available, or is not what is running."""


class Definition(NamedTuple):
    """A statement that defines a member, and the values of the outer names that it can use."""

    node: ast.stmt
    scope: dict[str, Any]
    visible_members: frozenset[str]
    """The attributes that the class body has by this statement. They hide the outer names."""


class _Location(NamedTuple):
    filename: str
    line: int
    """Any line of the class, or 0 if none is known."""
    scope: dict[str, Any]


class ClassSource:
    """The files of one class's own members, as they were when it was defined."""

    def __init__(self, cls: type, location: _Location | None) -> None:
        self._cls = cls
        self._name = cls.__name__
        self._location = location
        scopes = {each.__code__.co_filename: each.__globals__ for each in _own_functions(cls)}
        if location:
            scopes[location.filename] = location.scope
        self._texts = {filename: _read(filename, scope) for filename, scope in scopes.items()}

    def mangle(self, name: str) -> str:
        """Return the attribute that a name means inside this class, where `__x` is private."""
        prefix = self._name.lstrip("_")
        is_private = name.startswith("__") and not name.endswith("__")
        return f"_{prefix}{name}" if is_private and prefix else name

    def definitions(self, attribute: str) -> list[Definition]:
        """Find the statements that define a method or a constant. Raises MissingSource."""
        in_body = [each for each in self._body if attribute in map(self.mangle, _bound_names(each.node))]
        function = _function_in(vars(self._cls)[attribute])
        if function is None:
            return in_body
        code = function.__code__
        is_def = any(isinstance(each.node, FUNCTIONS) for each in in_body)
        is_wrapper = is_def and not self._is_in_body(code)  # From a decorator without functools.wraps.
        if is_wrapper or (in_body and code.co_name == "<lambda>"):
            return in_body
        assignments = [each for each in in_body if isinstance(each.node, ast.Assign | ast.AnnAssign)]
        module = _parse(self._texts.get(code.co_filename, ""))
        definition = Definition(_find_function(module, code), _scope_of(function), self._visible_to(code))
        return [*assignments, definition]

    def _visible_to(self, code: CodeType) -> frozenset[str]:
        """Return the attributes that a function's decorators and defaults can name."""
        if self._is_in_body(code):
            for each in self._body:
                if code.co_firstlineno <= (each.node.end_lineno or 0):
                    return each.visible_members
        return frozenset()

    def _is_in_body(self, code: CodeType) -> bool:
        return code.co_qualname.split(".")[-2:-1] == [self._name]

    @functools.cached_property
    def _body(self) -> list[Definition]:
        if self._location is None:  # No class statement made it, as when it was pickled by value.
            raise MissingSource(self._name)
        filename, line, scope = self._location
        module = _parse(self._texts[filename])
        classes = [node for node in _definitions_in(module) if isinstance(node, ast.ClassDef)]
        matches = [node for node in classes if node.name == self._name and (not line or line in _lines(node))]
        if not matches:
            raise MissingSource(self._name)
        bound = {each: set(map(self.mangle, _bound_names(each))) for node in matches for each in node.body}
        members = frozenset(vars(self._cls))
        later = members & set().union(*bound.values())
        definitions = []
        for statement, names in bound.items():
            later -= names
            definitions.append(Definition(statement, scope, members - later))
        return definitions


_sources: dict[type, ClassSource] = {}


def capture(cls: type) -> None:
    """Store the source of a class that is being defined, and of those bases that have none yet."""
    if is_users(cls):
        _sources[cls] = ClassSource(cls, _running_class_statement(cls))
    for base in filter(is_users, cls.__mro__):
        source_of(base)


def source_of(cls: type) -> ClassSource:
    if cls not in _sources:
        _sources[cls] = ClassSource(cls, _locate_mixin(cls))
    return _sources[cls]


def is_users(value: type | FunctionType) -> bool:
    """Whether code belongs neither to raftos nor to Python, whose source differs between their versions."""
    package = str(value.__module__).partition(".")[0]
    if package not in sys.stdlib_module_names:
        return package != "raftos"
    # An application can have a module with a standard name, such as `calendar`.
    path = getattr(sys.modules.get(package), "__file__", None) or ""
    return path.endswith(".py") and not Path(path).is_relative_to(Path(inspect.__file__).parent)


def _running_class_statement(cls: type) -> _Location | None:
    frame = inspect.currentframe()
    while frame:
        code = frame.f_code
        if any(isinstance(each, CodeType) and each.co_name == cls.__name__ for each in code.co_consts):
            return _Location(code.co_filename, frame.f_lineno, frame.f_globals)
        frame = frame.f_back
    return None


def _locate_mixin(cls: type) -> _Location:
    for function in _own_functions(cls):
        code = function.__code__
        if code.co_qualname.startswith(f"{cls.__qualname__}."):
            return _Location(code.co_filename, code.co_firstlineno, function.__globals__)
    scope = getattr(sys.modules.get(cls.__module__), "__dict__", {})
    return _Location(scope.get("__file__") or "", 0, scope)


def _own_functions(cls: type) -> Iterator[FunctionType]:
    return filter(None, map(_function_in, vars(cls).values()))


def _function_in(member: object) -> FunctionType | None:
    """Return the user's function behind a member's decorators, if there is one."""
    for _ in range(MAX_WRAPPERS):
        if type(member) is property:
            member = member.fget
        elif type(member) is staticmethod or type(member) is classmethod:
            member = member.__func__
        elif (wrapped := inspect.getattr_static(member, "__wrapped__", None)) is not None:
            member = wrapped
        else:
            break
    return member if type(member) is FunctionType and is_users(member) else None


def _scope_of(function: FunctionType) -> dict[str, Any]:
    scope = dict(function.__globals__)
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has no value yet.
            scope[name] = cell.cell_contents
    return scope


def _read(filename: str, scope: dict[str, Any]) -> str:
    """Return a file's text, also from a zip archive or a notebook; empty if there is none."""
    linecache.checkcache(filename)
    return sys.intern("".join(linecache.getlines(filename, scope)))


@functools.lru_cache(maxsize=8)
def _parse(text: str) -> ast.Module:
    try:
        return ast.parse(text)
    except (SyntaxError, ValueError):
        return ast.parse("")


def _find_function(module: ast.Module, code: CodeType) -> ast.stmt:
    for node in _definitions_in(module):
        if (
            isinstance(node, FUNCTIONS)
            and node.name == code.co_name
            and _lines(node).start == code.co_firstlineno
        ):
            return node
    raise MissingSource(code.co_qualname)


@functools.lru_cache(maxsize=8)
def _definitions_in(module: ast.Module) -> list[ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef]:
    return [
        node
        for node in ast.walk(module)
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
    ]


def _lines(node: ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) -> range:
    first = node.decorator_list[0].lineno if node.decorator_list else node.lineno
    return range(first, (node.end_lineno or first) + 1)


def _bound_names(node: ast.AST) -> Iterator[str]:
    """Yield the names that a statement of a class body assigns, or whose values it modifies."""
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef():
            yield node.name
            for decorator in node.decorator_list:
                called = decorator.func if isinstance(decorator, ast.Call) else decorator
                if isinstance(called, ast.Attribute) and called.attr == "register":  # Single dispatch.
                    yield from root_name(called)
        case ast.Name(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
            yield from root_name(node)
        case ast.Expr(value=ast.Call(func=ast.Attribute() as method)):
            yield from root_name(method)
        case ast.ClassDef() | ast.Lambda() | ast.comprehension() | ast.AnnAssign(value=None):
            pass
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _bound_names(child)


def root_name(node: ast.expr) -> Iterator[str]:
    """Yield the name with which an expression such as `rates["eu"].update` begins, if there is one."""
    while isinstance(node, ast.Attribute | ast.Subscript):
        node = node.value
    if isinstance(node, ast.Name):
        yield node.id
