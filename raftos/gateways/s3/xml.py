"""Renders S3's XML responses, and parses the small XML documents that clients send.

Expat parses them into a tree. Entity expansion is impossible, because a document is rejected as soon as
a DOCTYPE appears.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import count
from xml.etree.ElementTree import Element as Node
from xml.etree.ElementTree import TreeBuilder
from xml.parsers import expat
from xml.sax.saxutils import escape

XML = "application/xml"
NAMESPACE = "http://s3.amazonaws.com/doc/2006-03-01/"
MAX_DEPTH = 8
MAX_ELEMENTS = 200_000

Content = str | int | bool | Sequence["Element"]
Element = tuple[str, Content]

_SPECIAL = re.compile('[&<>"\x00-\x08\x0b-\x1f\ufffe\uffff]')
_INVALID_CHARS = {*map(chr, range(32)), "\ufffe", "\uffff"} - {*"\t\n\r"}
"""Characters that XML cannot represent, even as character references."""
_ESCAPED = {'"': "&quot;", "\r": "&#13;", **dict.fromkeys(_INVALID_CHARS, "\ufffd")}


def render(root: str, children: Sequence[Element], *, has_namespace: bool = True) -> bytes:
    """Render a complete XML document."""
    namespace = f' xmlns="{NAMESPACE}"' if has_namespace else ""
    body = "".join(map(_element, children))
    return f'<?xml version="1.0" encoding="UTF-8"?>\n<{root}{namespace}>{body}</{root}>'.encode()


def _element(element: Element) -> str:
    name, content = element
    if isinstance(content, str):
        # Escaping is the most expensive step and is rarely needed, so test first.
        return f"<{name}>{escape(content, _ESCAPED) if _SPECIAL.search(content) else content}</{name}>"
    if isinstance(content, bool):
        return f"<{name}>{'true' if content else 'false'}</{name}>"
    if isinstance(content, int):
        return f"<{name}>{content}</{name}>"
    return f"<{name}>{''.join(map(_element, content))}</{name}>"


class Malformed(ValueError):
    """The body is not a valid XML document of the expected type."""


def parse(body: bytes, root: str) -> Node:
    """Parse a document whose root has the name `root`, without namespace prefixes. Raises Malformed."""
    builder = TreeBuilder()
    levels = list[str]()
    numbers = count(1)

    def begin(name: str, _attributes: dict[str, str]) -> None:
        name = name.rpartition(":")[2]
        if not levels and name != root:
            raise Malformed(f"the document is a {name}, not a {root}")
        if len(levels) >= MAX_DEPTH:
            raise Malformed("the document is nested too deeply")
        if next(numbers) > MAX_ELEMENTS:
            raise Malformed(f"the document has more than {MAX_ELEMENTS} elements")
        levels.append(name)
        builder.start(name, {})

    def reject_doctype(*_: object) -> None:
        raise Malformed("a document type is not allowed")

    parser = expat.ParserCreate()
    parser.StartElementHandler = begin
    parser.EndElementHandler = lambda _name: builder.end(levels.pop())
    parser.CharacterDataHandler = builder.data
    parser.StartDoctypeDeclHandler = reject_doctype
    try:
        parser.Parse(body, True)
    except expat.ExpatError as error:
        raise Malformed(str(error)) from None
    return builder.close()


def check_children(node: Node, once: Sequence[str] = (), many: Sequence[str] = ()) -> None:
    """Raise Malformed if a child has another name, or repeats a name from `once`."""
    names = [child.tag for child in node if child.tag not in many]
    for name in names:
        if name not in once or names.count(name) > 1:
            raise Malformed(f"{node.tag} has an unexpected {name}")


def number_at(node: Node, path: str) -> int | None:
    """The integer in a descendant; None if that is missing. Raises Malformed."""
    text = node.findtext(path)
    if text is not None and not re.fullmatch(r"\s*-?[0-9]{1,18}\s*", text, re.ASCII):
        raise Malformed(f"{path} must be a whole number")
    return None if text is None else int(text)


class Document:
    """A parsed XML request.

    `fields` holds the text of the root's leaf children. `items` holds the fields of each nested child.
    """

    def __init__(self, body: bytes, root: str) -> None:
        children = parse(body, root)
        self.fields = {each.tag: each.text or "" for each in children if not len(each)}
        self.items = [{leaf.tag: leaf.text or "" for leaf in each} for each in children if len(each)]
