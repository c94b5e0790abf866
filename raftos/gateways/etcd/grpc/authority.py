"""Replaces the invalid `:authority` of old etcd clients, whose calls libnghttp2 would reset.

etcd 3.4's clients send `http://HOST` with maintenance calls, and 3.5.0's send `#initially=[HOST]`. A
connection's first request spells the value out, and so does a later one whenever the header table has evicted
it. The replacement has the same length, so both sides keep evicting the same entries of that table.
"""

from __future__ import annotations

from hpack import Decoder, Encoder, HPACKError

PREFACE_BYTES = 24
FRAME_HEADER_BYTES = 9
"""A length of three bytes, the type, the flags and a stream id."""
MAX_FRAME_BYTES = 16_384
"""HTTP/2's default, which the gateway does not raise."""
_HEADERS = 1
_AUTHORITY = b":authority"


class AuthorityPatch:
    """Filters a connection's input, and holds each HEADERS frame back until it is whole."""

    def __init__(self, max_header_bytes: int) -> None:
        self._max_header_bytes = max_header_bytes
        self._held = b""
        self._skipped_bytes = PREFACE_BYTES
        """How much more precedes the next frame."""
        self._replacements: dict[bytes, bytes] = {}
        self.is_done = False
        """Whether the first request has shown that the connection needs no patch."""

    def feed(self, data: bytes) -> bytes:
        """Return the input that can be parsed now."""
        data = self._held + data
        at = self._skipped_bytes
        pieces = [data[:at]]
        while at + FRAME_HEADER_BYTES <= len(data):
            size_bytes = int.from_bytes(data[at : at + 3])
            end = at + FRAME_HEADER_BYTES + size_bytes
            if data[at + 3] != _HEADERS or size_bytes > MAX_FRAME_BYTES:
                pieces.append(data[at:end])
            elif end > len(data):
                break
            else:
                block = data[at + FRAME_HEADER_BYTES : end]
                self._replacements = self._replacements or self._replacements_for(block)
                if not self._replacements:
                    self.is_done = True
                    return data
                for invalid, valid in self._replacements.items():
                    block = block.replace(invalid, valid, 1)
                pieces += (len(block).to_bytes(3), data[at + 3 : at + FRAME_HEADER_BYTES], block)
            at = end
        self._held = data[at:]
        self._skipped_bytes = max(0, at - len(data))
        return b"".join(pieces)

    def _replacements_for(self, block: bytes) -> dict[bytes, bytes]:
        """Map the encodings of the first request's `:authority` to a valid one, unless it is valid."""
        try:
            authority = dict(Decoder(self._max_header_bytes).decode(block, raw=True)).get(_AUTHORITY, b"")
        except HPACKError:  # The parser reports it, unless the block only continues in another frame.
            return {}
        if b"/" not in authority and b"#" not in authority:
            return {}
        valid = Encoder().encode([(_AUTHORITY, b"x" * len(authority))])
        # Go chooses the shorter form.
        return {Encoder().encode([(_AUTHORITY, authority)], huffman): valid for huffman in (True, False)}
