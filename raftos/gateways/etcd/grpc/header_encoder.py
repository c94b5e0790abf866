"""Encodes response headers, of which nearly all calls have the same two blocks."""

from __future__ import annotations

from typing import Any

from hpack import Encoder

MAX_BLOCKS = 16
"""Enough for the headers, and for the trailers of the usual statuses."""
MAX_TABLE_BYTES = 4_096
"""HTTP/2's default. A client may allow 4 GiB, which error messages would fill."""
_INDEXED = 0x80
"""The bit that marks a reference to the header table (RFC 7541, 6.1)."""


class CachingEncoder(Encoder):
    """Reuses the blocks that only refer to the header table, until that table changes."""

    def __init__(self) -> None:
        super().__init__()
        self._blocks: dict[tuple[Any, ...], bytes] = {}

    @property
    def header_table_size(self) -> int:
        return self.header_table.maxsize

    @header_table_size.setter
    def header_table_size(self, allowed_bytes: int) -> None:
        size_bytes = min(allowed_bytes, MAX_TABLE_BYTES)
        if size_bytes != self.header_table.maxsize:  # For an equal size, hpack would drop a pending update.
            self.header_table.maxsize = size_bytes
            self.table_size_changes.append(size_bytes)

    def encode(self, headers: Any, huffman: bool = True) -> bytes:
        fields = tuple(headers)
        if self.table_size_changes:
            self._blocks.clear()
        block = self._blocks.get(fields)
        if block is None:
            block = super().encode(fields, huffman)
            has_only_references = len(block) == len(fields) and all(byte & _INDEXED for byte in block)
            if not has_only_references or len(self._blocks) >= MAX_BLOCKS:
                self._blocks.clear()
            if has_only_references:
                self._blocks[fields] = block
        return block
