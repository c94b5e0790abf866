"""Renders S3's XML responses, and parses the small XML documents that clients send.

Expat parses them into text fields. Entity expansion is impossible, because a document is rejected as soon as
a DOCTYPE appears.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from xml.parsers import expat
from xml.sax.saxutils import escape

XML = "application/xml"
NAMESPACE = "http://s3.amazonaws.com/doc/2006-03-01/"
MAX_DEPTH = 8

Content = str | int | bool | Sequence["Element"]
Element = tuple[str, Content]

_SPECIAL = re.compile('[&<>"\x00-\x08\x0b-\x1f\ufffe\uffff]')
_INVALID_CHARS = {*map(chr, range(32)), "\ufffe", "\uffff"} - {*"\t\n\r"}
"""Characters that XML cannot represent, even as character references."""
_ESCAPED = {'"': "&quot;", "\r": "&#13;", **dict.fromkeys(_INVALID_CHARS, "\ufffd")}


def render(root: str, children: Sequence[Element], *, is_error: bool = False) -> bytes:
    """Render a complete XML document. Only error documents have no namespace."""
    namespace = "" if is_error else f' xmlns="{NAMESPACE}"'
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


class Document:
    """A parsed XML request.

    `fields` holds the text of the root's leaf children. `items` holds the fields of each nested child.
    """

    def __init__(self, body: bytes, root: str) -> None:
        self.fields: dict[str, str] = {}
        self.items: list[dict[str, str]] = []
        self._root = root
        self._levels: list[str] = []
        self._text: list[str] = []
        self._item: dict[str, str] = {}
        parser = expat.ParserCreate()
        parser.StartElementHandler = self._begin
        parser.EndElementHandler = self._end
        parser.CharacterDataHandler = self._text.append
        parser.StartDoctypeDeclHandler = self._reject_doctype
        try:
            parser.Parse(body, True)
        except expat.ExpatError as error:
            raise Malformed(str(error)) from None

    def _begin(self, name: str, _attributes: dict[str, str]) -> None:
        name = name.rpartition(":")[2]
        if not self._levels and name != self._root:
            raise Malformed(f"the document is a {name}, not a {self._root}")
        if len(self._levels) >= MAX_DEPTH:
            raise Malformed("the document is nested too deeply")
        self._levels.append(name)
        self._text.clear()

    def _end(self, _name: str) -> None:
        name, text = self._levels.pop(), "".join(self._text)
        self._text.clear()
        if len(self._levels) == 2:
            self._item[name] = text
        elif len(self._levels) == 1:
            if self._item:
                self.items.append(self._item)
                self._item = {}
            else:
                self.fields[name] = text

    def _reject_doctype(self, *_: object) -> None:
        raise Malformed("a document type is not allowed")
