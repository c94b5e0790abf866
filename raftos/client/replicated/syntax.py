"""A canonical form of syntax trees, without annotations, docstrings and formatting.

It is the same in every version of Python. Instances store digests of it, so a change needs a new
`checksum.ALGORITHM`.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Iterable, Iterator
from typing import Any

_OMITTED_FIELDS = frozenset({"annotation", "returns", "type_comment", "type_params", "ctx", "str"})

Replace = Callable[[ast.AST], str | None]


def canonical(node: Any, replace: Replace) -> Any:
    """Convert a tree to nested lists for JSON. `replace` can return a text that stands for a node."""
    if isinstance(node, list):
        return [canonical(item, replace) for item in node if not _has_no_effect(item)]
    if not isinstance(node, ast.AST):
        return node
    replacement = replace(node)
    if replacement is not None:
        return replacement
    node = _simplified(node)
    if isinstance(node, ast.Constant | ast.MatchSingleton):
        return ["Constant", ascii(node.value)]
    fields = {
        name: canonical(value, replace)
        for name, value in ast.iter_fields(node)
        if name not in _OMITTED_FIELDS
    }
    # A field that a later Python adds is empty or zero in code that an earlier one accepts.
    return [type(node).__name__, sorted((name, value) for name, value in fields.items() if value)]


def _has_no_effect(node: object) -> bool:
    match node:
        case ast.Pass() | ast.Expr(value=ast.Constant()) | ast.AnnAssign(value=None):
            return True
    return False


def _simplified(node: ast.AST) -> ast.AST:
    """Choose one of the equivalent trees that formatters, or versions of Python, produce."""
    match node:
        case ast.AnnAssign(target=target, value=ast.expr() as value):
            return ast.Assign([target], value)
        case ast.Delete():
            return ast.Delete(list(_flattened(node.targets)))
        case ast.JoinedStr():
            return _joined(node.values)
        case ast.FormattedValue(format_spec=ast.JoinedStr(values=[] | [ast.Constant(value="")])):
            return ast.FormattedValue(node.value, node.conversion, None)
    return node


def _flattened(targets: Iterable[ast.expr]) -> Iterator[ast.expr]:
    for target in targets:
        if isinstance(target, ast.Tuple | ast.List):
            yield from _flattened(target.elts)
        else:
            yield target


def _joined(pieces: Iterable[ast.expr]) -> ast.expr:
    """Return an f-string with exactly one text before and after each value, or a plain string."""
    joined: list[ast.expr] = []
    text = ""
    for piece in pieces:
        if isinstance(piece, ast.Constant):
            text += str(piece.value)
        else:
            joined += [ast.Constant(text), piece]
            text = ""
    return ast.JoinedStr([*joined, ast.Constant(text)]) if joined else ast.Constant(text)
