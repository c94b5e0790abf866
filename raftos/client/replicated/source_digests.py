"""Computes digests of what commands reach in their file, beyond the members that the checksum covers.

They depend on the source of constants, functions, imports and data types, never on values, so unchanged code
passes on every host. Stored types and the replicated classes can be renamed. Instances store these digests,
so a change to what they cover needs a new field.
"""

from __future__ import annotations

import ast
import builtins
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from raftos.client.replicated.base import fields_of
from raftos.client.replicated.checksum import Reach, digest_of, is_class, is_data_type, owner_of
from raftos.client.replicated.sources import FUNCTIONS, Definition, MissingSource, is_users, source_of
from raftos.client.replicated.syntax import canonical
from raftos.client.replicated.variables import STAR, FileVariables, Variable, Write, variables_of
from raftos.state.domains.replicated import MAX_CHECKSUM_BYTES


class SourceDigests(NamedTuple):
    parts: dict[str, str]
    """A digest for each name."""
    type_names: dict[str, str]
    """What this program calls the stored types, whose parts are named by their labels."""
    asserting: list[str]
    """The members and parts that behave differently under `python -O`."""


def compute_source_digests(reach: Reach) -> SourceDigests:
    """Follow the members that the checksum has read."""
    collector = _Collector(reach)
    parts = collector.collect()
    if len(msgspec.msgpack.encode(parts)) > MAX_CHECKSUM_BYTES:
        parts = {"unknown": source_checksum(parts)}
    type_names = {_stored_part(label): kind.__name__ for kind, label in reach.stored_types.items()}
    asserting = sorted(type_names.get(part, part) for part in collector.asserting)
    return SourceDigests(parts, type_names, asserting)


def source_checksum(parts: Mapping[str, str]) -> str:
    """Return what stands for these digests in a list of equivalent checksums."""
    return f"source:{digest_of(sorted(parts.items()))}"


def _stored_part(label: str) -> str:
    return f"the type at {label}"


def _label_of_value(reach: Reach, value: object) -> str | None:
    """Return a stored type's label, or None for any other value, which may not be hashable."""
    return next((label for kind, label in reach.stored_types.items() if kind is value), None)


class _File(NamedTuple):
    variables: FileVariables
    scope: dict[str, Any]


class _Job(NamedTuple):
    """The statements that one digest of a part covers."""

    part: str
    file: _File
    writes: Sequence[Write]


class _Collector:
    """Follows names through the files of a class, until nothing new is reached."""

    def __init__(self, reach: Reach) -> None:
        self.reach = reach
        self.asserting: set[str] = set()
        self.used_attributes: set[str] = set()
        """Of any object, because the source does not tell an object's type."""
        self.used_on_instance: set[str] = set()
        """The attributes that code outside the class may get from the instance or its class."""
        self.used_names: set[str] = set()
        self.methods: list[tuple[str, _Job]] = []
        """Those of data types, by name. They wait until that attribute is used."""
        self._labels = {
            (kind.__module__, kind.__qualname__): label for kind, label in reach.stored_types.items()
        }
        self._files: dict[ast.Module, _File] = {}
        self._variables: set[Variable] = set()
        self._members = {name for name, _ in reach.readings}
        self._jobs: list[_Job] = []

    def collect(self) -> dict[str, str]:
        digests = defaultdict(set)
        for name, reading in self.reach.readings:
            file = self._file_of(reading.definition)
            _Follower(self, name, file, reading.markers).read(reading.definition.node)
            if reading.unstored_types:  # The checksum has the same text for all of them.
                digests[f"the types in {name}"].add(digest_of(reading.unstored_types))
        self.used_on_instance.clear()  # For members, the checksum has followed these precisely.
        while self._add_used_attributes():
            job = self._jobs.pop()
            digests[job.part].add(self._digest(job))
        return {part: digest_of(sorted(each)) for part, each in sorted(digests.items())}

    def _digest(self, job: _Job) -> str:
        trees = []
        for write in job.writes:
            tree = _Follower(self, job.part, job.file).read([write.conditions, write.trees])
            if not (write.is_import and tree in trees):
                trees.append(tree)
        return digest_of(trees)

    def _file_of(self, definition: Definition) -> _File:
        """Return a definition's file, and include its stored types: commands can use them unnamed."""
        file = _File(variables_of(definition.module), definition.scope)
        if definition.module not in self._files:
            self._files[definition.module] = file
            for node in file.variables.qualified_names:
                label = self.label_of(file, node)
                if label is not None:
                    self._jobs.append(_Job(_stored_part(label), file, [Write([], [node])]))
        return file

    def label_of(self, file: _File, node: ast.ClassDef) -> str | None:
        """Return the label of the stored type that a statement defines, or None for another class."""
        return self._labels.get((file.scope.get("__name__", ""), file.variables.qualified_names[node]))

    def add_variable(self, file: _File, variable: Variable) -> None:
        if variable in self._variables:
            return
        self._variables.add(variable)
        writes = file.variables.writes.get(variable)
        if not writes and variable.scope is file.variables.module and variable.name not in vars(builtins):
            writes = file.variables.writes.get(Variable(variable.scope, STAR))
        if writes:
            self._jobs.append(_Job(variable.name, file, writes))

    def _add_used_attributes(self) -> bool:
        """Once all jobs are done, add those for the attributes that they use. Returns whether any is left."""
        if not self._jobs:
            self._jobs += [job for name, job in self.methods if name in self.used_attributes]
            self.methods = [(name, job) for name, job in self.methods if name not in self.used_attributes]
            for name in (self.used_attributes | self.used_names) - self._members:
                with suppress(MissingSource):
                    self._add_member(name)
        return bool(self._jobs)

    def _add_member(self, name: str) -> None:
        """Include a member that the checksum omits: a nested class, or one that only outer code uses."""
        cls = self.reach.cls
        spellings = [source_of(each).mangle(name) for each in cls.__mro__ if is_users(each)]
        attribute = next((each for each in spellings if owner_of(cls.__mro__, each)), name)
        owner = owner_of(cls.__mro__, attribute)
        if owner is None or not is_users(owner) or attribute in fields_of(cls):
            return
        value = vars(owner)[attribute]
        is_used = is_class(value) or name in self.used_on_instance
        if not is_used or _label_of_value(self.reach, value) is not None:
            return
        self._members.add(name)
        source = source_of(owner)
        for definition in source.definitions(attribute) + source.nested_classes(attribute):
            self._jobs.append(_Job(name, self._file_of(definition), [Write([], [definition.node])]))


class _Follower:
    """Converts one tree to its canonical form, and reports what it uses to the collector."""

    def __init__(
        self, collector: _Collector, part: str, file: _File, markers: Sequence[ast.AST] = ()
    ) -> None:
        self._collector = collector
        self._reach = collector.reach
        self._part = part
        self._file = file
        self._markers = markers
        self._visited: set[ast.AST] = set()
        """A variable whose scope is among these nodes is local to the tree."""

    def read(self, tree: object) -> object:
        return canonical(tree, self._visit)

    def _visit(self, node: ast.AST) -> str | None:
        if node in self._markers:
            return ""
        self._visited.add(node)
        match node:
            case ast.Assert() | ast.Name(id="__debug__"):
                self._collector.asserting.add(self._part)
            case ast.Name():
                return self._follow(node)
            case ast.ClassDef():
                return self._read_class(node)
            case ast.Attribute(value=base, attr=name):
                self._use(base, name)
            case ast.Call(func=ast.Name(id="getattr"), args=[base, ast.Constant(value=str(name)), *_]):
                self._use(base, name)
            case ast.Call(func=ast.Name(id=function) | ast.Attribute(attr=function), args=arguments):
                if function in {"attrgetter", "methodcaller"}:
                    constants = [each.value for each in arguments if isinstance(each, ast.Constant)]
                    self._collector.used_attributes.update(map(str, constants))
            case ast.MatchClass(kwd_attrs=names):
                self._collector.used_attributes.update(names)
        return None

    def _is_local(self, node: ast.Name) -> bool:
        return self._file.variables.variable_of[node].scope in self._visited

    def _follow(self, node: ast.Name) -> str | None:
        """Return the text that replaces the name of a class that can be renamed, or include the variable."""
        if self._is_local(node):
            return None
        value = self._file.scope.get(node.id)
        if self._reach.is_family(value):
            return "class"
        label = _label_of_value(self._reach, value)
        if label is not None:
            return _stored_part(label)
        variable = self._file.variables.variable_of[node]
        if not isinstance(variable.scope, ast.ClassDef):
            self._collector.used_names.add(node.id)
            self._collector.add_variable(self._file, variable)
        return None

    def _use(self, base: ast.expr, name: str) -> None:
        self._collector.used_attributes.add(name)
        if isinstance(base, ast.Name) and (
            self._is_local(base) or self._reach.is_family(self._file.scope.get(base.id))
        ):
            self._collector.used_on_instance.add(name)

    def _read_class(self, node: ast.ClassDef) -> str:
        """Return the digest of a class. A data type's ordinary methods count only once they are used."""
        label = self._collector.label_of(self._file, node)
        body = node.body
        if label is not None or is_data_type(self._file.scope.get(node.name)):
            methods = _ordinary_methods(node)
            body = [each for each in body if each not in methods]
            for method in methods:
                self._collector.methods.append(
                    (method.name, _Job(self._part, self._file, [Write([], [method])]))
                )
        fields = [each.target for each in body if isinstance(each, ast.AnnAssign)]
        name = node.name if label is None else label
        return digest_of(self.read([name, node.decorator_list, node.bases, node.keywords, fields, body]))


def _ordinary_methods(node: ast.ClassDef) -> list[ast.FunctionDef | ast.AsyncFunctionDef]:
    """List the methods that neither Python calls, like `__lt__` and `_missing_`, nor the class body names."""
    others = [each for each in node.body if not isinstance(each, FUNCTIONS)]
    named = {inner.id for each in others for inner in ast.walk(each) if isinstance(inner, ast.Name)}
    methods = [each for each in node.body if isinstance(each, FUNCTIONS)]
    return [each for each in methods if not each.name.endswith("_") and each.name not in named]
